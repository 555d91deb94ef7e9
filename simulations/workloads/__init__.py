"""The simulated users, trainers, operators and faults that drive a simulation."""
