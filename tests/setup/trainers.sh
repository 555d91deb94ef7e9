#!/bin/sh
# trainers.sh DIRECTORY: creates a training environment for the hook tests, with the real libraries and no agent.
# "+cpu" stops pip from choosing the PyPI build, which pulls in gigabytes of CUDA.
set -eu
torch="torch==2.13.0+cpu"
python=${TRAINERS_PYTHON:-/usr/bin/python3} # a rented machine often trains with an older Python than the agent's
"$python" -m venv "$1"
install="$1/bin/pip install --quiet --disable-pip-version-check --no-compile"
$install "$torch" 2>/dev/null || $install --extra-index-url https://download.pytorch.org/whl/cpu "$torch"
# Lightning 2.6 requires a jsonargparse below 5.
$install "$torch" "transformers>=5.27,<6" "accelerate>=1.16,<2" "lightning>=2.6.6,<3" \
    "trl>=1.21,<2" "jsonargparse[signatures]>=4.55,<5" "keras>=3.16,<4" \
    "h5py>=3.16,<4" "lmdb>=3.1,<4" "duckdb>=2.0,<3"

# Compile only the modules that the tests import. The first test would otherwise spend a minute on that.
PYTHONDONTWRITEBYTECODE="" HF_HUB_OFFLINE=1 "$1/bin/python" -c "
import h5py, lightning, pyarrow.parquet, torch._dynamo, torch.distributed.checkpoint, torch.distributed.run
from transformers import GPT2LMHeadModel, Trainer"

# The differential test puts one of these directories first on its path.
$install --upgrade --no-deps --target "$1/peft" "peft==0.22.*"
$install --upgrade --no-deps --target "$1/transformers4" "transformers==4.57.*" "peft==0.17.*" "datasets==4.0.*" \
    "huggingface_hub<1" "tokenizers==0.22.*" requests urllib3 certifi charset_normalizer

# In an environment of its own, because trainers that find TensorBoard choose another default logger.
"$python" -m venv "$1/tensorboard"
"$1/tensorboard/bin/pip" install --quiet --disable-pip-version-check "tensorboard>=2.22,<3"
