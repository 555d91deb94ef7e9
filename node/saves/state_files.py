"""Tells a checkpoint from a directory of data with the same name, such as `rollouts/step_5`, by its files.

Hosts that fill one directory put a rank, a host name or a random id into each file's name. A trainer's state has a
fixed name such as `model.pt`, or one that only a framework uses.
"""

import re

from node.saves.frameworks import FRAMEWORKS

_STATE = r"(?:model|weight|param|optim|optimizer|scheduler|state|checkpoint|ckpt|rng|ema)s?"
_PART = rf"{_STATE}|actor|critic|policy|agent|generator|discriminator|encoder|decoder|network|net|lora|adapter"
_WORD = rf"(?:{_PART}|train|trainer|training|dict|opt|pytorch|flax|tf|best|last|full)"
_ENDING = r"pt|pth|ckpt|safetensors|bin|npz|pkl|msgpack|h5|keras|zip|pdparams|onnx|gguf"
_OF_ANY_TRAINER = re.compile(
    rf"model|optim|params|(?:{_WORD}[-_./])*(?:{_PART})(?:[-_.]{_WORD})*\.(?:{_ENDING})(?:\.\w+)?"
)
_OF_A_FRAMEWORK = re.compile(
    "|".join(framework.holds[0] for framework in FRAMEWORKS if len(framework.holds) == 1)
    + r"|(?:adapter|generation)_config\.json|(?:\w+_)?model-\d+-of-\d+\.\w+"  # save_pretrained
    + r"|diffusion_pytorch_model\..+"  # diffusers
    + r"|saved_model\.pb|consolidated\.\d+\.pth"  # TensorFlow and Llama
    + r"|trainer_state\.json|training_args\.bin|rng_state_\d+\.pth|pytorch_model_fsdp.*"  # the Trainer
    + r"|common\.pt|mp_rank_[\d_]+|layer_\d+-model.*\.pt"  # Megatron-LM, and DeepSpeed's pipelines
    + r"|(?:model|optim)_world_size_\d+_rank_\d+\.pt"  # verl
)
# The Trainer and diffusers write these first, and may then gather the weights for minutes.
_BEFORE_WEIGHTS = re.compile(r"checkpoint-\d+/(?:[^/]+/)?(?:config\.json|README\.md)")


def is_state(folder_name: str, path: str) -> bool:
    """Return whether a file or subdirectory at this relative path shows that a trainer saves into the directory."""
    name = path.rpartition("/")[2]
    if _OF_A_FRAMEWORK.fullmatch(name) or _BEFORE_WEIGHTS.fullmatch(f"{folder_name}/{path}"):
        return True
    return _OF_ANY_TRAINER.fullmatch(path) is not None
