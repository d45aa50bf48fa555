"""Lightning knows a fixed list of devices. These arguments of its Trainer choose the mock device."""

from lightning.pytorch.accelerators import CPUAccelerator
from lightning.pytorch.strategies import SingleDeviceStrategy


class MockAccelerator(CPUAccelerator):
    def setup_device(self, device):
        assert device.type == "mock"


DEVICE = {"accelerator": MockAccelerator(), "strategy": SingleDeviceStrategy("mock")}
