"""Gives a test's learners the description that a launcher would."""

from diloco._base.launch import Launch, this_launch

LAUNCHED = Launch(is_launched=True).variables()


def describe_launch(monkeypatch, **fields):
    for name, value in this_launch()._replace(**fields).variables().items():
        monkeypatch.setenv(name, value)
