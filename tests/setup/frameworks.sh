#!/bin/sh
# frameworks.sh DIRECTORY TRAINERS: installs the libraries whose saves only the long checks use.
# The environment extends the one that trainers.sh has created in TRAINERS, so that PyTorch is installed only once.
set -eu
"${TRAINERS_PYTHON:-/usr/bin/python3}" -m venv "$1"
packages='import sysconfig; print(sysconfig.get_path("purelib"))'
"$2/bin/python" -c "$packages" >"$("$1/bin/python" -c "$packages")/trainers.pth"
install="$1/bin/pip install --quiet --disable-pip-version-check --no-compile"
$install "torch==2.13.0+cpu" "joblib==1.6.*" "stable-baselines3==2.9.*" "orbax-checkpoint==0.12.*" "wandb==0.33.*" \
    "deepspeed==0.20.*" boto3 google-cloud-storage dataclass-extensions bettermap importlib_resources \
    codetiming hydra-core pillow torchdata "tensordict==0.10.*"
# Their requirements would replace Transformers and huggingface_hub. The line above has those that their saves need.
$install --no-deps "ai2-olmo-core==3.0.*" "cached-path==1.8.*" "verl==0.10.*" ray

# A writer in tests/trainers/real_saves.py puts one of these directories first on its path.
$install --upgrade --no-deps --target "$1/deepspeed0194" "deepspeed==0.19.4"
# Megatron Core has wheels only for Python 3.12 and later. Its save code needs only `typing.override` from there.
$install --upgrade --no-deps --target "$1/megatron" --python-version 3.12 --ignore-requires-python \
    --only-binary :all: "megatron-core==0.21.*"
$install --upgrade --no-deps --target "$1/megatron" "triton==3.9.*"
