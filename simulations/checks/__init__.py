"""The oracle, which observes disks and messages and reports broken guarantees. Start at `oracle`."""
