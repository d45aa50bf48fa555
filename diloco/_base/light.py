"""Loads diloco._C_light, or raises. It has the native functions that need no torch."""

try:
    import diloco._C_light as light
except ImportError as error:
    raise ImportError(
        f"the native part of diloco (diloco._C_light) could not be loaded: {error}. Python imported {__file__}. If "
        "that is in a clone that you have installed, move your script out of the clone's top folder and start it from "
        "elsewhere. Otherwise build diloco for this Python with `pip install .`."
    ) from error

__all__ = ["__version__", "light"]
__version__: str = light.__version__
