"""The settings that the files of a model may have: known keys with checked values. All others are dropped.

`transformers` passes nearly every key of these files to a constructor, and some keys make it load
code, a file outside the folder, or a repository on the Hub. A list of the dangerous keys would never
be complete.

The keys are listed here, except those that are special to a wrapped family. There are over a thousand
of these, and they change with each version, so they are read from the installed `transformers`.
Their values can only be numbers and plain words, and the trial (trial.py) limits what they cost.
"""

import contextlib
import functools
import inspect
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple, get_args

from protocol.run.manifest import Dtype, Family

OWN_MODEL_KEY = "pretrained_with_llm_node"
"""Marks the config.json of a model that began with random weights in one of our runs."""
_MAX_DEPTH = 8
_MAX_ITEMS = 1 << 16
_MAX_ID = 1 << 21
_LOADING_KEY = re.compile(
    r"^(quantization_config|backbone|auto_map)$|pretrained|implementation|(?<!mem_eff)_(path|file|dir|url|repo|model_id)$"
)
"""A few families have such keys. With them, even a plain word can name something to load."""

_Check = Callable[[Any], bool]


def _integer(lowest: int, highest: int) -> _Check:
    return lambda value: type(value) is int and lowest <= value <= highest


def _number(lowest: float, highest: float) -> _Check:
    return lambda value: type(value) in (int, float) and lowest <= value <= highest


def _text(pattern: str) -> _Check:
    return lambda value: isinstance(value, str) and re.fullmatch(pattern, value, re.ASCII) is not None


def _list(check: _Check, max_items: int = _MAX_ITEMS) -> _Check:
    return lambda value: isinstance(value, list) and len(value) <= max_items and all(map(check, value))


def _map(keys: _Check, values: _Check) -> _Check:
    return lambda value: isinstance(value, dict) and all(map(keys, value)) and all(map(values, value.values()))


def _either(*checks: _Check) -> _Check:
    return lambda value: any(check(value) for check in checks)


def _flag(value: object) -> bool:
    return isinstance(value, int) and value in (0, 1)


def _token(value: object) -> bool:
    if not isinstance(value, dict):
        return _TOKEN_TEXT(value)
    return "content" in value and all(key in _TOKEN_FIELDS and _TOKEN_FIELDS[key](item) for key, item in value.items())


def _named_template(value: object) -> bool:
    """`save_pretrained` writes each template to a file with its name."""
    match value:
        case {"name": name, "template": str(), **others}:
            return not others and _text(r"[\w-]{1,64}")(name)
    return False


def _keys(check: _Check, names: str) -> dict[str, _Check]:
    return dict.fromkeys(names.split(), check)


_ID = _integer(-1, _MAX_ID)
_WORD = _text(r"(?:[\w*-]|\.\d){0,1024}")
_SIZE = _either(_WORD, lambda value: _number(-1, 2**31 - 1)(value) and value == int(value))
"""A mistyped size stays, so that it is refused later. Otherwise the family's default would replace it."""
_TOKEN_TEXT = _text(r"[^\ud800-\udfff]{0,4096}")
_TOKEN_KEY = _text(r"[a-z][a-z0-9_]{0,63}_token")
_NUMBER_KEY = _text(r"\d{1,7}")
_TOKEN_FIELDS = {
    "content": _TOKEN_TEXT,
    "__type": _text("AddedToken"),
    **_keys(_flag, "lstrip rstrip normalized single_word special"),
}
_NUMERIC = _either(_flag, _number(-(2**31), 2**31))
_PLAIN = _either(_flag, _WORD, _integer(-(2**63), 2**63), lambda value: type(value) is float)
"""For `_NUMERIC` and `_PLAIN`, `allowed_settings` also accepts lists of such values, and nested tables of known keys."""
is_vocabulary = _map(_TOKEN_TEXT, _integer(0, _MAX_ID))
"""Whether the content of a file such as vocab.json only maps tokens to ids."""

_CLASSES = {
    "tokenizer_class": _text(r"\w{1,64}Tokenizer(Fast)?|TokenizersBackend"),
    **_keys(_text(r"\w{1,64}Processor(Fast|Pil)?"), "processor_class image_processor_type video_processor_type"),
    "feature_extractor_type": _text(r"\w{1,64}FeatureExtractor"),
}
_TEMPLATE = {"chat_template": _text(r"(?s).*")}
"""model/formats/chat_files.py replaces it by the run's template."""
_GENERATION = {
    **_keys(_flag, "_from_model_config do_sample early_stopping remove_invalid_values renormalize_logits use_cache"),
    **_keys(_flag, "output_attentions output_hidden_states output_scores return_dict_in_generate"),
    **_keys(_ID, "bos_token_id pad_token_id sep_token_id decoder_start_token_id forced_bos_token_id"),
    **_keys(_either(_ID, _list(_ID, 256)), "eos_token_id forced_eos_token_id"),
    **_keys(_list(_ID), "suppress_tokens begin_suppress_tokens"),
    **_keys(_integer(0, 1 << 20), "max_length max_new_tokens min_length min_new_tokens no_repeat_ngram_size top_k"),
    **_keys(_integer(1, 16), "num_beams num_return_sequences"),
    **_keys(_number(0, 1), "top_p min_p typical_p epsilon_cutoff eta_cutoff"),
    **_keys(_number(0, 100), "temperature repetition_penalty"),
    **_keys(_number(-100, 100), "length_penalty presence_penalty frequency_penalty"),
    "bad_words_ids": _list(_list(_ID)),
    "stop_strings": _either(_TOKEN_TEXT, _list(_TOKEN_TEXT)),
    "cache_implementation": _text("dynamic|static|hybrid|sliding_window"),
    "transformers_version": _text(r"\d{1,4}\.\d{1,4}\.\d{1,4}(\.?(dev|rc|post)\d{1,4})?"),
}
_MODEL = {
    **_CLASSES,
    **_keys(_WORD, "model_type problem_type"),
    **_keys(_text("|".join(get_args(Dtype))), "dtype torch_dtype"),
    # Other implementations may be fetched from the Hub, even `flash_attention_2`.
    **_keys(_text("eager|sdpa"), "attn_implementation _attn_implementation"),
    **_keys(_text("eager|grouped_mm|batched_mm"), "experts_implementation"),
    **_keys(
        _either(_SIZE, _list(_SIZE)),
        """vocab_size hidden_size intermediate_size num_hidden_layers num_attention_heads num_key_value_heads head_dim
        max_position_embeddings original_max_position_embeddings sliding_window max_window_layers pretraining_tp
        chunk_size_feed_forward""",
    ),
    **_keys(
        _flag,
        f"""tie_word_embeddings attention_bias mlp_bias use_sliding_window is_causal is_encoder_decoder return_dict
        {OWN_MODEL_KEY}""",
    ),
    **_keys(
        _PLAIN,
        """hidden_act layer_types rms_norm_eps attention_dropout initializer_range __float__ rope_parameters rope_scaling
        rope_theta rope_type type factor low_freq_factor high_freq_factor short_factor long_factor attention_factor
        beta_fast beta_slow mscale mscale_all_dim truncate partial_rotary_factor full_attention sliding_attention""",
    ),
    **_keys(  # published for other programs, such as llama.cpp's converter
        _PLAIN,
        """n_ctx attn_output_gate mrope_section mrope_interleaved mtp_num_hidden_layers num_nextn_predict_layers
        moe_layer_freq scoring_func topk_method num_image_tokens""",
    ),
    "vocabulary_map": is_vocabulary,
    "architectures": _list(_WORD),
    "id2label": _map(_NUMBER_KEY, _WORD),
    "label2id": _map(_WORD, _ID),
    "num_labels": _integer(0, _MAX_ITEMS),
    "transformers_version": _GENERATION["transformers_version"],
    "_name_or_path": _text(""),
}
_TOKENIZER = {
    **_CLASSES,
    "chat_template": _either(_TEMPLATE["chat_template"], _list(_named_template, 16)),
    **_keys(
        _flag,
        """add_bos_token add_eos_token add_prefix_space clean_up_tokenization_spaces do_basic_tokenize do_clean_text
        do_lower_case do_lowercase_and_remove_accent fix_mistral_regex is_local keep_accents legacy local_files_only
        remove_space spaces_between_special_tokens split_special_tokens strip_accents tokenize_chinese_chars trim_offsets
        use_default_system_prompt""",
    ),
    **_keys(
        _either(_list(_token), _map(_TOKEN_KEY, _token)),
        "additional_special_tokens extra_special_tokens model_specific_special_tokens chat_control_tokens never_split",
    ),
    **_keys(_text("left|right"), "padding_side truncation_side"),
    **_keys(_number(1, 1e31), "model_max_length max_len"),  # 1e30 stands for no limit
    "added_tokens_decoder": _map(_NUMBER_KEY, _token),
    **_keys(lambda value: value is None, "vocab_file merges_file tokenizer_file"),
    "backend": _WORD,
    "errors": _text("replace|ignore|strict"),
    "extra_ids": _integer(0, 1024),
    "model_input_names": _list(_WORD),
    **_keys(_ID, "unk_id vocab_size"),
}
_PROCESSOR = {
    **_CLASSES,
    **_keys(
        _WORD,
        """data_format downsample_mode generation_mode input_data_format padding_mode padding_side small_image_upsize
        vision_aspect_ratio vision_feature_select_strategy window""",
    ),
    **_keys(
        _NUMERIC,
        """image_processor video_processor feature_extractor height width longest_edge shortest_edge max_height max_width
        audio_compression_rate audio_downsample_rate audio_feat_stride audio_hop_length audio_merge_size audio_ms_per_token
        audio_samples_per_token audio_sampling_rate audio_seq_length audio_subsampling_factor audio_tokens_per_second
        cap_pixels_per_frame chunk_length crop_size crop_to_patches default_to_square disable_grouping dither
        do_center_crop do_convert_rgb do_image_splitting do_normalize do_pad do_pan_and_scan do_rescale do_resize
        do_sample_frames downsample_factor downsample_ratio dynamic_hd encoder_patch_size feature_size fft_length
        fft_overdrive fps frame_length frame_length_ms frame_shift high_res_image_mean high_res_image_std
        high_res_resample high_res_size hop_length hop_length_ms image_grid_pinpoints image_mean image_seq_len
        image_seq_length image_std img_size initial_shift input_scale_factor max_audio_len max_duration max_frames
        max_frequency max_image_size max_image_tiles max_image_tokens max_num_frames max_num_patches max_num_tiles
        max_patches max_pixels max_pixels_tolerance max_slice_nums max_soft_tokens max_tiles max_video_tokens mel_floor
        merge_size min_frames min_frequency min_image_size min_image_tokens min_num_patches min_patches min_pixels min_size
        min_tiles n_fft n_mels n_samples n_window nb_max_frames norm_mean norm_std num_additional_image_tokens num_frames
        num_image_tokens num_query_tokens pad_size padding_value pan_and_scan_max_num_crops pan_and_scan_min_crop_size
        pan_and_scan_min_ratio_to_activate patch_size per_bin_mean per_bin_stddev pixel_shuffle_ratio pooling_kernel_size
        pooling_ratio preemphasis preemphasis_htk_flavor projector_downsample_rate projector_window_size resample
        rescale_factor resize_to_max_canvas return_attention_mask return_metadata return_row_col_info sampling_rate
        scale_resolution size size_conversion size_divisor slice_mode spatial_merge_size split_image split_resolutions
        temporal_patch_size tile_size total_pixels use_image_id use_image_special_tokens use_thumbnail video_sampling
        video_size win_length""",
    ),
}
_RULES: dict[str, Mapping[str, _Check]] = {
    "config.json": _MODEL,
    "generation_config.json": _GENERATION,
    "tokenizer_config.json": _TOKENIZER,
    "special_tokens_map.json": _TOKENIZER,
    "chat_template.json": _TEMPLATE,
    "preprocessor_config.json": _PROCESSOR,
    "processor_config.json": _PROCESSOR,
    "video_preprocessor_config.json": _PROCESSOR,
}
SETTINGS_FILES = tuple(_RULES)


class AllowedSettings(NamedTuple):
    """What remains of a file, and the keys that were dropped, such as `text_config.auto_map`. Those are not escaped."""

    kept: dict[str, Any]
    dropped: list[str]


def allowed_settings(document: Mapping[str, Any], *, file: str = "config.json") -> AllowedSettings:
    """Check the content of one of the `SETTINGS_FILES`. Every known key may also be null."""
    rules = _RULES[file]
    if file == "config.json":  # older models have their generation settings here
        family_keys = () if document.get("model_type") in get_args(Family) else _keys_of_parts(document, frozenset())
        rules = _GENERATION | dict.fromkeys(family_keys, _PLAIN) | _MODEL
    has_tokens = rules is _TOKENIZER or rules is _PROCESSOR
    dropped: list[str] = []

    def clean_table(table: Mapping[str, Any], path: str, depth: int, outer: _Check | None) -> dict[str, Any]:
        kept = {}
        for key, value in table.items():
            # Two kinds of keys are not listed: numbers, such as those of layers, and names like `image_token`.
            fallback = outer if _NUMBER_KEY(key) else _token if has_tokens and _TOKEN_KEY(key) else None
            try:
                kept[key] = clean(value, path + key, depth, rules.get(key, fallback))
            except ValueError:
                dropped.append(path + key)
        return kept

    def clean(value: Any, path: str, depth: int, check: _Check | None) -> Any:
        if check and (value is None or check(value)):
            return value
        if check in (_PLAIN, _NUMERIC) and depth < _MAX_DEPTH:
            if isinstance(value, dict):
                return clean_table(value, f"{path}.", depth + 1, check)
            if isinstance(value, list) and len(value) <= _MAX_ITEMS:
                return [clean(item, path, depth + 1, check) for item in value]
        raise ValueError

    return AllowedSettings(clean_table(document, "", 0, None), dropped)


def _keys_of_parts(table: Mapping[str, Any], outer_keys: frozenset[str], depth: int = 0) -> frozenset[str]:
    """The keys of a model's family, and of the families of its parts.

    A part that will be dropped adds no keys. Otherwise a second filtering would drop more than the first,
    and the trial would not see all that an export has.
    """
    family = table.get("model_type")
    own_keys = outer_keys | _family_keys(family) if isinstance(family, str) else outer_keys
    keys = own_keys
    for key, value in table.items():
        if key in own_keys and key not in _MODEL and isinstance(value, dict) and depth < _MAX_DEPTH:
            keys |= _keys_of_parts(value, own_keys, depth + 1)
    return keys


def _family_keys(family: str) -> frozenset[str]:
    from transformers import CONFIG_MAPPING

    # `CONFIG_MAPPING.get` does not load the class.
    return _class_keys(CONFIG_MAPPING[family]) if family in CONFIG_MAPPING else frozenset()


@functools.cache
def _class_keys(config_class: Any) -> frozenset[str]:
    """The keys that a configuration class and its default parts declare, and those that their code reads by name.

    The latter include keys of older versions, such as Pythia's `rotary_pct`, which no class declares.
    """
    keys = {*inspect.signature(config_class).parameters, *config_class.attribute_map, "per_layer_config"}
    source = Path(inspect.getfile(config_class))
    if source.name != "configuration_utils.py":  # the base class reads the keys that load code
        keys |= {*re.findall(r'"([a-z]\w*)"', source.read_text(encoding="utf-8"))}
        for file in source.parent.glob("modeling_*.py"):
            reads = r'(?:attr\([\w.]*config, |rope_\w+(?:\[|\.get\())"([a-z]\w*)"'
            keys |= {*re.findall(reads, file.read_text(encoding="utf-8"))}
    with contextlib.suppress(Exception):  # a few classes have no defaults
        default = config_class()
        keys |= default.to_dict().keys()
        for part in filter(None, (getattr(default, name, None) for name in default.sub_configs)):
            keys |= _class_keys(part.__class__)
    return frozenset(key for key in keys if not _LOADING_KEY.search(key))
