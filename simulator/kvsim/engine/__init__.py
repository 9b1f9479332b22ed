"""The simulated environment: scheduler, clocks, network, disks and processes."""
