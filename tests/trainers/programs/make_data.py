"""Generates a program's tiny model or data set in the current directory: make_data.py KIND."""

import itertools
import json
import random
import sys
from pathlib import Path

WORDS = ["<pad>", "<eos>", "<unk>", *"abcdefghijklm"]


def sentence():
    return " ".join(random.choices(WORDS[3:], k=6))


def text():
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    tokenizer = Tokenizer(models.WordLevel({word: index for index, word in enumerate(WORDS)}, unk_token="<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    special = {"pad_token": "<pad>", "eos_token": "<eos>", "unk_token": "<unk>"}
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, **special).save_pretrained("model")
    sizes = {"vocab_size": len(WORDS), "n_positions": 64, "n_embd": 8, "n_layer": 1, "n_head": 1}
    GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=1, eos_token_id=1)).save_pretrained("model")
    Path("text").mkdir()
    Path("text/train.jsonl").write_text("".join(json.dumps({"text": sentence()}) + "\n" for _ in range(64)))
    described = {"tiny": {"file_name": "text/train.jsonl", "columns": {"prompt": "text", "response": "text"}}}
    Path("dataset_info.json").write_text(json.dumps(described))


def images():
    from PIL import Image

    for split, count in (("train", 16), ("val", 2)):
        for color in ("red", "blue"):
            Path("images", split, color).mkdir(parents=True)
            for number in range(count):
                Image.new("RGB", (32, 32), color).save(f"images/{split}/{color}/{number}.png")


def molecules():
    chains = ["C" + "".join(random.choices("CCNO", k=6)) for _ in range(400)]
    Path("molecules.csv").write_text("smiles,carbons\n" + "".join(f"{each},{each.count('C')}\n" for each in chains))


def argon():
    lines = ["Argon", "216"]
    for number, cell in enumerate(itertools.product(range(6), repeat=3), start=1):
        position = "".join(f"{0.5 * index:8.3f}" for index in cell)
        lines.append(f"{number:5}AR      AR{number:5}{position}")
    Path("argon.gro").write_text("\n".join([*lines, "3 3 3\n"]))


random.seed(0)
{"text": text, "images": images, "molecules": molecules, "argon": argon}[sys.argv[1]]()
