"""The simulator's foundation: virtual time, seeded randomness, disks and the network."""
