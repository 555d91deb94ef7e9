"""Tiny models of real architectures, with their data, for Transformers 4 and 5."""

import torch
import transformers

SIZES = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1, "num_attention_heads": 2}
TEXT = SIZES | {"vocab_size": 32, "num_key_value_heads": 2, "head_dim": 8, "max_position_embeddings": 32}
TOKENS = {"vocab_size": 32, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2, "decoder_start_token_id": 1}
IMAGE = SIZES | {"image_size": 8, "patch_size": 4}
EXPERTS = TEXT | {"num_experts": 3, "num_experts_per_tok": 2, "moe_intermediate_size": 8}
BART = {"d_model": 16, "encoder_layers": 1, "decoder_layers": 1, "encoder_ffn_dim": 8, "decoder_ffn_dim": 8}
TOWERS = {"text_config": TEXT, "vision_config": IMAGE, "image_token_index": 31}
LAYERS = {"target_modules": ["q_proj", "v_proj"]}


def text():
    tokens = torch.randint(3, 30, (6,))
    return {"input_ids": tokens, "labels": tokens}


def sentence():
    return text() | {"labels": int(torch.randint(2, ()))}


def image():
    return {"pixel_values": torch.randn(3, 8, 8), "labels": int(torch.randint(2, ()))}


def caption():
    tokens = torch.cat([torch.full((4,), 31), text()["labels"]])
    return image() | {"input_ids": tokens, "labels": tokens}


MODELS = {
    "llama": ("LlamaForCausalLM", TEXT, text),
    "qwen2_tied": ("Qwen2ForCausalLM", TEXT | {"tie_word_embeddings": True}, text),
    "gpt2": ("GPT2LMHeadModel", TOKENS | {"n_embd": 16, "n_layer": 1, "n_head": 2}, text),
    "gpt_neox": ("GPTNeoXForCausalLM", SIZES | TOKENS, text),
    "bert": ("BertForMaskedLM", SIZES | TOKENS, text),
    "roberta": ("RobertaForSequenceClassification", SIZES | TOKENS, sentence),
    "t5": ("T5ForConditionalGeneration", TOKENS | {"d_model": 16, "d_kv": 4, "d_ff": 8, "num_layers": 1}, text),
    "bart": ("BartForConditionalGeneration", TOKENS | BART, text),
    "mixtral": ("MixtralForCausalLM", TEXT | {"num_local_experts": 3}, text),
    "qwen3_moe": ("Qwen3MoeForCausalLM", EXPERTS, text),
    "vit": ("ViTForImageClassification", IMAGE, image),
    "dinov2": ("Dinov2ForImageClassification", IMAGE, image),
    "swin": ("SwinForImageClassification", {"embed_dim": 8, "depths": [1], "num_heads": [2], "window_size": 2}, image),
    "resnet": ("ResNetForImageClassification", {"embedding_size": 8, "hidden_sizes": [8], "depths": [1]}, image),
    "llava": ("LlavaForConditionalGeneration", TOWERS | {"vision_feature_layer": -1}, caption),
    "gemma3": ("Gemma3ForConditionalGeneration", TOWERS | {"mm_tokens_per_image": 4}, caption),
}
ADAPTERS = {
    "lora": ("llama", "LoraConfig", LAYERS),
    "dora": ("qwen2_tied", "LoraConfig", LAYERS | {"use_dora": True}),
    "ia3": ("llama", "IA3Config", {}),
    "prompt": ("gpt2", "PromptTuningConfig", {"num_virtual_tokens": 2, "task_type": "CAUSAL_LM"}),
    "lora_and_head": ("roberta", "LoraConfig", {"task_type": "SEQ_CLS"}),
    "llava_lora": ("llava", "LoraConfig", LAYERS),
    "new_tokens": ("llama", "LoraConfig", LAYERS),
    "two_adapters": ("llama", "LoraConfig", LAYERS),
}


def model_class(name):
    return getattr(transformers, MODELS[ADAPTERS[name][0] if name in ADAPTERS else name][0])


def build(name):
    """Return a model that was loaded from a pretrained one, and 16 rows. Nothing here has a seed."""
    base, adapter, options = ADAPTERS.get(name, (name, None, None))
    _, sizes, row = MODELS[base]
    kind = model_class(name)
    kind(kind.config_class(**sizes)).save_pretrained(f"base-{name}")
    model = kind.from_pretrained(f"base-{name}")
    if name == "new_tokens":
        model.resize_token_embeddings(36)
    if adapter:
        import peft

        model = peft.get_peft_model(model, getattr(peft, adapter)(**options))
        if name == "two_adapters":
            model.add_adapter("reference", peft.LoraConfig(**options))
    rows = [row() for _ in range(16)]
    for each in rows if name == "gemma3" else ():
        each["token_type_ids"] = (each["input_ids"] == 31).long()
    return model, rows
