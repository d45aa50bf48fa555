"""Loads diloco._C_light, loudly. It has the native functions that need no torch."""

try:
    import diloco._C_light as light
except ImportError as error:
    raise ImportError(
        f"the native part of diloco (diloco._C_light) could not be loaded: {error}. It has to be built for this "
        "Python: run `pip install .` in the checkout, and start Python from another folder unless the installation is "
        "editable."
    ) from error

__all__ = ["__version__", "light"]
__version__: str = light.__version__
