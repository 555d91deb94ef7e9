"""Paces the periodic passes over all files, so that an idle agent's CPU time does not grow with their number."""

import asyncio
from dataclasses import dataclass

FREE_ROWS = 2_000  # a pass over a small root never waits


@dataclass(slots=True)
class Budget:
    """The allowance of one pass. Choose a rate that costs about a thousandth of a core."""

    rows_per_second: float
    free_rows: int = FREE_ROWS

    async def spend(self, rows: int) -> None:
        """Wait as long as these rows take at the rate, once the free ones are used up."""
        excess = rows - self.free_rows
        self.free_rows = max(0, -excess)
        if excess > 0:
            await asyncio.sleep(excess / self.rows_per_second)
