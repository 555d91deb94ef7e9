"""Lets real libraries write saves of several MB with many tensors, and then waits for a signal.

    real_saves.py TOP DONE WRITER...

Each writer gets the directory TOP/WRITER. The file DONE appears after the last one. Writers import their own libraries,
because an environment has only some of them.
"""

import multiprocessing
import os
import pickle
import signal
import sys
import tempfile
import typing
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

LAYERS, WIDTH = 64, 96  # 128 tensors with 2.4 MB
RANKS = 2


def network():
    torch.manual_seed(0)
    return torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))


def arrays():
    """Besides the small arrays there is one that exceeds a frame of a pickle."""
    weights = {f"layer{name}": tensor.numpy() for name, tensor in network().state_dict().items()}
    return weights | {"embedding": np.random.default_rng(0).random((500, WIDTH))}


def language_model():
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_attention_heads": 2, "num_hidden_layers": 12}
    return LlamaForCausalLM(LlamaConfig(vocab_size=1000, **sizes))


def stepped_optimizer(model):
    optimizer = torch.optim.AdamW(model.parameters())
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
    optimizer.step()
    return optimizer


def on_each_rank(write):
    """Run a writer in a process group. The ranks are forked, so that torch is imported only once."""

    def rank_main(folder, rank, store):
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(RANKS), LOCAL_WORLD_SIZE=str(RANKS))
        dist.init_process_group("gloo", init_method=f"file://{store}/store", rank=rank, world_size=RANKS)
        write(folder)
        dist.barrier()

    def launch(folder):
        import torch._dynamo  # noqa: F401 - each rank would import it

        with tempfile.TemporaryDirectory() as store:
            fork = multiprocessing.get_context("fork")
            ranks = [fork.Process(target=rank_main, args=(folder, rank, store)) for rank in range(RANKS)]
            for rank in ranks:
                rank.start()
            for rank in ranks:
                rank.join()
        assert not any(rank.exitcode for rank in ranks), f"a rank of {write.__name__} has failed"

    return launch


def sharded(model):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    return fully_shard(model, mesh=init_device_mesh("cpu", (RANKS,)))


# The libraries of tests/setup/trainers.sh


def torch_files(folder):
    from safetensors.torch import save_file

    state = network().state_dict()
    save_file(state, folder / "model.safetensors")
    torch.save(state, folder / "model.pt")
    torch.save(state, folder / "legacy.pt", _use_new_zipfile_serialization=False)
    with open(folder / "with_arrays.pt", "wb") as file:  # both readers continue where the other has stopped
        torch.save({"step": 5}, file)
        pickle.dump(arrays(), file)


def numpy_files(folder):
    weights = arrays()
    np.save(folder / "weights.npy", np.concatenate([each.ravel() for each in weights.values()]))
    np.save(folder / "objects_state.npy", weights)
    np.savez(folder / "weights.npz", **weights)
    np.savez_compressed(folder / "compressed_weights.npz", **weights)


def pickle_files(folder):
    for protocol in range(2, 6):
        with open(folder / f"model_p{protocol}x.pkl", "wb") as file:
            pickle.dump(arrays(), file, protocol)


def table_files(folder):
    import h5py
    import pyarrow.parquet

    for name, version in (("model.h5", "earliest"), ("new_format_model.h5", "latest")):
        with h5py.File(folder / name, "w", libver=version) as file:
            file.update(arrays())
    columns = {name: each.ravel() for name, each in arrays().items() if each.shape == (WIDTH, WIDTH)}
    pyarrow.parquet.write_table(pyarrow.table(columns), folder / "weights.parquet")


def keras_files(folder):
    os.environ["KERAS_BACKEND"] = "torch"
    import keras

    model = keras.Sequential([keras.Input((WIDTH,)), *(keras.layers.Dense(WIDTH) for _ in range(LAYERS))])
    model.save(folder / "model.keras")
    model.save_weights(folder / "model.weights.h5")


@on_each_rank
def distributed(folder):
    state = {"model": sharded(network()).state_dict(), "step": 5}
    writers = {
        "default": dcp.FileSystemWriter,
        "threads": lambda path: dcp.FileSystemWriter(path, thread_count=3),
        "file_per_tensor": lambda path: dcp.FileSystemWriter(path, single_file_per_rank=False, sync_files=False),
    }
    for name, writer in writers.items():
        dcp.save(state, storage_writer=writer(folder / name / "step-5"))
    dcp.save(state, checkpoint_id=folder / "metadata_per_rank/step-5", use_collectives=False)
    writer = dcp.HuggingFaceStorageWriter(str(folder / "hugging_face/step-5"), save_distributed=True)
    dcp.save(state["model"], storage_writer=writer)


def pretrained(folder):
    language_model().save_pretrained(folder / "final", max_shard_size="1MB")


def peft(folder):
    from peft import LoraConfig, get_peft_model

    get_peft_model(language_model(), LoraConfig(r=48, target_modules="all-linear")).save_pretrained(folder / "adapter")


def datasets(folder):
    from datasets import Dataset

    Dataset.from_dict({"row": np.random.default_rng(0).random((3000, WIDTH))}).save_to_disk(
        folder / "step-5", num_shards=3
    )


def trainer(folder):
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(folder, max_steps=1, save_steps=1, use_cpu=True, report_to=[], disable_tqdm=True)
    rows = [{"input_ids": [1, 2, 3], "labels": [1, 2, 3]}] * 8
    Trainer(language_model(), arguments, train_dataset=rows).train()


def accelerate(folder):
    from accelerate import Accelerator
    from accelerate.utils import ProjectConfiguration

    project = ProjectConfiguration(str(folder), automatic_checkpoint_naming=True)
    accelerator = Accelerator(cpu=True, project_config=project)
    model = network()
    accelerator.prepare(model, stepped_optimizer(model))
    accelerator.save_state()


def lightning_module():
    from lightning.pytorch import LightningModule

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = network()

        def configure_model(self):
            if self.device_mesh is not None:
                sharded(self.layers)

        def training_step(self, batch):
            return self.layers(batch).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    return Module()


def fit(folder, **options):
    from lightning.pytorch import Trainer

    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = Trainer(accelerator="cpu", max_epochs=1, default_root_dir=folder, **quiet, **options)
    trainer.fit(lightning_module(), torch.utils.data.DataLoader(torch.ones(1, WIDTH)))


def lightning(folder):
    fit(folder)


@on_each_rank
def lightning_sharded(folder):
    from lightning.pytorch.plugins.environments import LightningEnvironment
    from lightning.pytorch.strategies import ModelParallelStrategy

    strategy = ModelParallelStrategy(data_parallel_size=RANKS, tensor_parallel_size=1)
    fit(folder, strategy=strategy, devices=RANKS, plugins=[LightningEnvironment()])


# The libraries of tests/setup/frameworks.sh


def joblib_files(folder):
    import joblib

    joblib.dump(arrays(), folder / "model.joblib")
    joblib.dump({"vocabulary": list(map(str, range(20_000)))} | arrays(), folder / "late_arrays_model.joblib")
    joblib.dump(arrays(), folder / "compressed_model.joblib", compress=3)


def stable_baselines(folder):
    from stable_baselines3 import PPO

    PPO("MlpPolicy", "CartPole-v1", policy_kwargs={"net_arch": [WIDTH] * (LAYERS // 2)}).save(folder / "ppo_model")


def orbax(folder):
    import orbax.checkpoint as ocp

    with ocp.CheckpointManager(folder.absolute()) as manager:
        manager.save(5, args=ocp.args.StandardSave(arrays()))


def wandb(folder):
    import wandb

    with wandb.init(dir=folder, mode="offline") as run:
        for _ in range(500):
            run.log({f"gradients/layer{layer}": layer / 3 for layer in range(2 * LAYERS)})
    wandb.teardown()


@on_each_rank
def olmo_core(folder):
    from olmo_core.train.checkpoint import Checkpointer

    state = {"model": sharded(network()).state_dict()}
    with tempfile.TemporaryDirectory() as scratch:
        Checkpointer(scratch).save(folder / "step5", SimpleNamespace(state_dict_to_save=lambda: state), {"step": 5})


@on_each_rank
def megatron_core(folder):
    from typing_extensions import override

    typing.override = override  # new in Python 3.12
    sys.path.insert(0, f"{sys.prefix}/megatron")
    from megatron.core import dist_checkpointing

    # The writer calls these without asking whether there is a GPU.
    torch.cuda.synchronize = lambda: None
    torch.cuda.current_device = lambda: "cpu"
    offsets = (0, dist.get_rank(), RANKS)
    state = {
        name: dist_checkpointing.ShardedTensor.from_rank_offsets(name, tensor, offsets)
        for name, tensor in network().state_dict().items()
    }
    (folder / "iter_0000005").mkdir(exist_ok=True)
    dist_checkpointing.save(state | {"iteration": 5}, str(folder / "iter_0000005"))


def save_with_deepspeed(folder, stage, is_sequence_parallel=False):
    import deepspeed
    from deepspeed.runtime.sequence_parallel import parallel_state_sp

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # optional, and compiled at its first use
    deepspeed.init_distributed("gloo")
    if is_sequence_parallel:
        parallel_state_sp.initialize_sequence_parallel(RANKS)
    model = network()
    buckets = {"reduce_bucket_size": 10**6, "allgather_bucket_size": 10**6}
    engine, *_ = deepspeed.initialize(
        model=model,
        optimizer=torch.optim.AdamW(model.parameters()),
        mpu=parallel_state_sp if is_sequence_parallel else None,
        config={"train_micro_batch_size_per_gpu": 1, "zero_optimization": {"stage": stage, **buckets}},
    )
    engine.backward(engine(torch.ones(1, WIDTH)).sum())
    engine.step()
    engine.save_checkpoint(folder)


@on_each_rank
def deepspeed(folder):
    for stage in (2, 3):
        save_with_deepspeed(folder / f"zero{stage}", stage)


@on_each_rank
def deepspeed_ulysses(folder):
    """Before 0.19.5, the names of the files have the rank in the sequence where the model's rank belongs."""
    sys.path.insert(0, f"{sys.prefix}/deepspeed0194")
    save_with_deepspeed(folder, 2, is_sequence_parallel=True)


@on_each_rank
def verl(folder):
    from verl.utils.checkpoint.fsdp_checkpoint_manager import FSDPCheckpointManager

    model = sharded(language_model())
    FSDPCheckpointManager(model, stepped_optimizer(model)).save_checkpoint(str(folder / "global_step_5/actor"))


if __name__ == "__main__":
    top, done, *names = sys.argv[1:]
    for name in names:
        Path(top, name).mkdir(parents=True)
        globals()[name](Path(top, name))
    Path(done).touch()
    signal.pause()
