"""Integrations that replicate each checkpoint as soon as a trainer has written it.

`Run` stores and finds the checkpoints of one training run, however they are saved. `huggingface` and `lightning` wrap
it in callbacks, and `ranks` coordinates the processes of a distributed job. `slime` and `vllm` deliver weights to
inference engines. `filesystem` implements `spore://` for fsspec, and `dcp` a storage reader for
torch.distributed.checkpoint. Each module imports only its own framework.
"""

from spore.hooks.runs import Run

__all__ = ["Run"]
