"""Makes the hosts of a multi-host job find each other and resume from one step. Start with `agreement`."""
