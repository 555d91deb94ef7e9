"""Step 6 of `spore run`: waits until the last writes are durable, and decides the run's state. Start with `flush`."""
