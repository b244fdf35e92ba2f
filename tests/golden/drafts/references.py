"""Other implementations of draft layers, in float32 on a CPU. Each loads the tensors by their published names.

`propose(text, tokens)` returns a row of logits for each of `tokens`. The first of those follows the text, and
the others stand for what was drawn from the rows before.
"""

import dataclasses
import json
import pathlib
import tempfile
from importlib import import_module
from typing import Any

torch, transformers = import_module("torch"), import_module("transformers")
mx = import_module("mlx.core")

Rows = list[list[float]]


class Joined:
    NAME = "transformers 5.27.1: its decoder, and its MtpModel"

    def __init__(self, config: dict[str, Any], tensors: dict[str, Any]) -> None:
        is_qwen = "text_config" in config
        kind = transformers.AutoModelForImageTextToText if is_qwen else transformers.AutoModelForCausalLM
        with tempfile.TemporaryDirectory() as folder:
            plain = {key: value for key, value in config.items() if key != "quantization_config"}
            pathlib.Path(folder, "config.json").write_text(json.dumps(plain))
            import_module("safetensors.torch").save_file(tensors, f"{folder}/model.safetensors")
            options = {"dtype": torch.float32, "attn_implementation": "eager", "experts_implementation": "eager"}
            self.decoder = kind.from_pretrained(folder, **options).get_decoder()
            self.draft = self.load_draft(kind.from_pretrained(folder, **options), is_qwen)

    @staticmethod
    def load_draft(model: Any, is_qwen: bool) -> Any:
        """Tells transformers what it knows only of the published checkpoints, or of other families."""
        text, decoder = model.config.get_text_config(), model.get_decoder()
        text.num_mtp_layers = 1
        text.mtp_mlp_layer_types = ["sparse"]
        text.mtp_layer_types = ["indexed_attention" if hasattr(text, "index_topk") else "full_attention"]
        model._keys_to_ignore_on_load_unexpected = ["^mtp" if is_qwen else rf"layers\.{text.num_hidden_layers}"]
        if is_qwen:
            # It takes the class of its norms from the last layer.
            decoder.layers = decoder.layers[: text.layer_types.index("full_attention") + 1]
        draft = import_module("transformers.modeling_layers").MtpModel.from_pretrained(model).eval()
        # GLM's layer also returns its choice of keys.
        draft.layers[0].mtp_block.register_forward_hook(lambda _, __, out: out[0] if isinstance(out, tuple) else out)
        return draft

    def propose(self, text: list[int], tokens: list[int]) -> Rows:
        hidden = self.decoder(input_ids=torch.tensor([text]), use_cache=False).last_hidden_state
        following, rows = text[1:], []
        for token in tokens:
            following.append(token)
            positions = torch.arange(len(following))[None]
            output = self.draft.forward_layer(0, hidden, positions, None, input_ids=torch.tensor([following]))
            hidden = torch.cat([hidden, output[:, -1:]], 1)
            rows.append(self.draft.shared_head(output[0, -1]).tolist())
        return rows


def load(model: Any, tensors: dict[str, Any], keep: Any) -> Any:
    arrays = {name: mx.array(tensor.numpy()) for name, tensor in tensors.items() if keep(name)}
    return model.load_weights(list(model.sanitize(arrays).items())).eval()


def load_v4(config: dict[str, Any], tensors: dict[str, Any], kind: str, **options: Any) -> tuple[Any, Any]:
    """mlx-vlm's decoder of V4, and one kind of its draft layers."""
    v4 = import_module("mlx_vlm.models.deepseek_v4.language")
    decoder = load(v4.LanguageModel(v4.ModelConfig.from_dict(config)), tensors, lambda name: True)
    drafter = import_module(f"mlx_vlm.speculative.drafters.deepseek_v4_{kind}")
    draft = drafter.Model(drafter.ModelConfig.from_dict({"text_config": config} | options))
    return decoder, load(draft, tensors, lambda name: name.startswith("mtp."))


class V4:
    NAME = "mlx-vlm 0.7.10: its decoder, and its DeepseekV4MTPDraftModel"

    def __init__(self, config: dict[str, Any], tensors: dict[str, Any]) -> None:
        self.decoder, self.draft = load_v4(config, tensors, "mtp")

    def propose(self, text: list[int], tokens: list[int]) -> Rows:
        (hidden,) = self.decoder(mx.array([text]), self.decoder.make_cache(), return_hidden=True).hidden_states
        following, rows = text[1:], []
        for token in tokens:
            following.append(token)
            ids = mx.array([following])
            output, streams = self.draft._forward_hidden(self.decoder.model.embed_tokens(ids), hidden, ids, None)
            hidden = mx.concatenate([hidden, streams[:, -1:]], 1)
            rows.append(self.decoder.lm_head(output[0, -1]).tolist())
        return rows


class V4DSpark:
    NAME = "mlx-vlm 0.7.10: its decoder, and its DeepseekV4DsparkDraftModel"

    def __init__(self, config: dict[str, Any], tensors: dict[str, Any]) -> None:
        self.config = config
        sizes = {"target_layer_ids": config["dspark_target_layer_ids"], "markov_rank": config["dspark_markov_rank"]}
        self.decoder, self.draft = load_v4(config, tensors, "dspark", n_mtp_layers=2, **sizes)

    def propose(self, text: list[int], tokens: list[int]) -> Rows:
        taps = self.config["dspark_target_layer_ids"]
        means = self.decoder(mx.array([text]), self.decoder.make_cache(), capture_layer_ids=taps).hidden_states
        # Its cache applies the window only to earlier calls. Rotation is relative, so the rest can be left out.
        context = mx.concatenate(means, -1)[:, -self.config["sliding_window"] :]
        block = tokens[:1] + [self.config["dspark_noise_token_id"]] * (len(tokens) - 1)
        cache = self.draft.reset(self.decoder)
        logits = self.decoder.lm_head(self.draft._hidden(mx.array([block]), context, cache))[0]
        rows: Rows = self.draft.markov_head.apply_step_logits(logits, mx.array(tokens)).tolist()
        return rows


class V41DSpark:
    """No package runs this on a CPU. It joins mlx-lm's layers in the way that vLLM 0.35.0 joins its own."""

    NAME = "mlx-lm 0.32.2: its decoder and its layers, joined by references.py"

    def __init__(self, config: dict[str, Any], tensors: dict[str, Any]) -> None:
        self.v41 = import_module("mlx_lm.models.deepseek_v41")
        self.config, self.arrays = config["text_config"], {name: mx.array(t.numpy()) for name, t in tensors.items()}
        sizes = self.v41.ModelArgs.from_dict(config)
        self.decoder = load(self.v41.Model(sizes), tensors, lambda name: True)
        sizes = dataclasses.replace(
            sizes,
            num_hidden_layers=2,
            compress_ratios=(),
            kv_source_layer_ids=(),
            index_source_layer_ids=(),
            n_routed_experts=self.config["dspark_n_routed_experts"],
            num_experts_per_tok=self.config["dspark_num_experts_per_tok"],
        )
        own = {name.replace("mtp.", "layers."): tensors[name] for name in tensors if name.startswith("mtp.")}
        own |= {name: tensors[name] for name in ("embed.weight", "head.weight")}
        own["norm.weight"] = own.pop("layers.1.norm.weight")
        self.draft = load(self.v41.Model(sizes), own, lambda name: "main_" not in name and "_head." not in name)

    def propose(self, text: list[int], tokens: list[int]) -> Rows:
        window, weights = self.config["sliding_window"], self.arrays
        context = self.means(text) @ weights["mtp.0.main_proj.weight"].T
        context = mx.fast.rms_norm(context, weights["mtp.0.main_norm.weight"], self.config["rms_norm_eps"])
        block = tokens[:1] + [self.config["dspark_noise_token_id"]] * (len(tokens) - 1)
        # Every row sees the whole window and the whole block.
        visible = mx.tile(mx.arange(min(window, len(text)) + len(block)), (1, len(block), 1))
        streams, mix = self.begin(block)
        for layer, cache in zip(self.draft.layers, self.draft.make_cache(), strict=True):
            attention = layer.self_attn
            keys = attention.kv_norm(attention.kv_proj(context))
            cache.update_window(self.v41._apply_rope(keys, attention.rope, rope_dim=attention.rope_dim))
            streams, mix = layer(streams, mix, start_pos=len(text), window_idx=visible, cache=cache, shared={})
        logits = self.draft.lm_head(self.draft.model.norm(self.v41._collapse(streams, mix)))[0]
        before = weights["mtp.1.markov_head.embed.weight"][mx.array(tokens)]
        rows: Rows = (logits + before @ weights["mtp.1.markov_head.head.weight"].T).tolist()
        return rows

    def means(self, text: list[int]) -> Any:
        """The mean of the streams before each tapped layer."""
        visible = self.v41._window_indices(previous=0, length=len(text), window=self.config["sliding_window"])[None]
        streams, mix = self.begin(text)
        means = []
        shared: dict[str, Any] = {}
        for index, (layer, cache) in enumerate(zip(self.decoder.layers, self.decoder.make_cache(), strict=True)):
            if index in self.config["dspark_target_layer_ids"]:
                means.append(streams.mean(2))
            streams, mix = layer(streams, mix, start_pos=0, window_idx=visible, cache=cache, shared=shared)
        return mx.concatenate(means, -1)

    def begin(self, tokens: list[int]) -> tuple[Any, Any]:
        count = self.config["hc_mult"]
        streams = mx.repeat(self.decoder.model.embed_tokens(mx.array([tokens]))[:, :, None], count, 2)
        return streams, mx.tile(mx.eye(count)[0], (1, len(tokens), 1))
