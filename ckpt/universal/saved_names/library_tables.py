"""Facts about the model types of transformers 5.27, for commands that run without that library. No I/O.

Names are separated by spaces. tests/models/test_converted_names.py compares the tables with the installed release.
"""

from typing import Any, Final

RELEASE: Final = "5.27"
ALWAYS_FLOAT32: Final = {
    "afmoe": "expert_bias",
    "apertus1p5": "audio_tokenizer vision_tokenizer",
    "axk1 axk2 deepseek_v3 deepseek_v32 dots1 dots3_note ernie4_5_moe ernie4_5_vl_moe exaone_moe glm4_moe "
    "glm4_moe_lite glm4v_moe glm_moe_dsa hy_v3 minicpm5_moe nemotron_h solar_open": (
        "e_score_correction_bias gate.weight"
    ),
    "bailing_hybrid": "A_log conv1d dt_bias e_score_correction_bias gate.weight",
    "beam mimo_v2_flash": "e_score_correction_bias mlp.gate.weight",
    "cohere_asr_v2": "alignment_head",
    "deepseek_ocr2 deepseek_v2 unlimited_ocr": "gate.weight",
    "deepseek_v4": (
        "attn_hc e_score_correction_bias ffn_hc hc_head input_layernorm kv_norm norm position_bias "
        "post_attention_layernorm q_a_norm sinks"
    ),
    "ergo": (
        "attention_residual_gate e_score_correction_bias embed_tokens feedforward_residual_gate input_layernorm "
        "k_norm mlp.gate.linear.weight norm post_attention_layernorm post_expert_norm post_feedforward_layernorm "
        "pre_feedforward_layernorm q_norm"
    ),
    "esmfold2": ("boundaries distogram_head fourier norm.bias norm.weight norm_mix norm_single norm_start"),
    "flint": "gate.weight sinks",
    "glm5_next": (
        "A_log attn_hc.base attn_hc.scale conv1d dt_bias e_score_correction_bias ffn_hc.base ffn_hc.scale gate.weight"
    ),
    "gradium_phonon_tts pocket_tts": "freqs latent_mean latent_std",
    "granite_speech5_encoder granite_speech5_ctc": "conv.norm",
    "hy_v4 hy_v4_vl": (
        "base e_score_correction_bias fn gate.weight hc_base hc_fn hc_scale k_norm lm_head scale sinks weights_proj"
    ),
    "inkling_text inkling_audio inkling_vision inkling_mm_model": (
        "attn_sconv e_score_correction_bias gate.global_scale k_sconv mlp_sconv v_sconv"
    ),
    "inkling2": (
        "attention_input e_score_correction_bias final_input mlp.gate.weight mlp_input post_attention_convolution "
        "post_mlp_convolution sconv.conv1d"
    ),
    "inkling2_loop": (
        "attention_input e_score_correction_bias final_input forget_gate_proj message_gate_proj message_input "
        "mlp.gate.weight mlp_input post_attention_convolution post_mlp_convolution sconv.conv1d"
    ),
    "kimi_linear": "dt_bias e_score_correction_bias gate.weight",
    "kolibri1 kolibri1_1": "e_score_correction_bias",
    "kyutai_speech_to_text": "codec_model",
    "mistral_large4": "mlp.gate.weight rotary_emb",
    "muse_spark": (
        "e_score_correction_bias mlp.gate.weight post_attention_residual_gate post_feedforward_residual_gate"
    ),
    "nemotron3_5_transcribe_asr_audio nemotron3_5_transcribe_word_timestamp nemotron3_5_transcribe_audio "
    "nemo_speechlm": "audio_tower multi_modal_projector",
    "openai_privacy_filter": "sinks",
    "slanext": "structure_attention_cell structure_generator",
    "voxtral": "embed_positions",
}
"""Model types -> patterns of the tensors that stay float32 in a bfloat16 or float16 model."""
NEVER_FLOAT16: Final = {
    "afmoe": ("input_layernorm k_norm norm post_attention_layernorm post_mlp_layernorm pre_mlp_layernorm q_norm"),
    "axk2 deepseek_v32 glm_moe_dsa mistral_large4": "indexer.weights_proj",
    "blip_2_vision_model blip_2_qformer blip-2": "qformer query_tokens",
    "deepseek_v4": (
        "self_attn.compressor.gate_proj self_attn.compressor.indexer.gate_proj "
        "self_attn.compressor.indexer.kv_proj self_attn.compressor.indexer.scorer.weights_proj "
        "self_attn.compressor.kv_proj"
    ),
    "gpt_oss": "input_layernorm norm post_attention_layernorm",
    "inkling2_loop": (
        "k_message_gate.down_proj mlp_message_gate.down_proj q_message_gate.down_proj v_message_gate.down_proj"
    ),
    "instructblip instructblipvideo": "query_tokens",
    "longcat_flash": "classifier.weight",
    "mt5 pop2piano t5 udop umt5": "wo",
    "rwkv": "time_decay time_first",
}
"""The same, for a float16 model only."""
SAVED_ALWAYS_FLOAT32: Final = {
    "cohere_asr_v2": "aux_ctc",
    "deepseek_v4": "attn_sink compressor.ape gate.bias hc_attn_ hc_ffn_ indexer.ape",
    "ergo": "gate_kernel residual.scale router_bias tok_embeddings",
    "flint": "softmax_offset",
    "glm5_next": "hc_attn_base hc_attn_scale hc_ffn_base hc_ffn_scale",
    "gradium_phonon_tts": "emb_mean emb_std",
    "hy_v4 hy_v4_vl": "learnable_sink_param",
    "inkling_mm_model inkling2 inkling2_loop": "attn_res. attn_sconv mlp.gate.bias mlp_sconv",
    "inkling2_loop": "cross_pass_*queries message_gate.forget_weight message_gate.gain_weight",
    "mistral_large4": "[0-9].gate.weight lerope.alpha",
    "nemo_speechlm": "^perception",
}
SAVED_NEVER_FLOAT16: Final = {"deepseek_v4": "compressor.wgate compressor.wkv indexer.*weights_proj"}
"""These two have the patterns of those tensors that save_pretrained() renames."""
CONVERTED_TYPES: Final = (
    "afmoe altclip aria aria_text audio-spectrogram-transformer audioflamingo3 axk1 axk2 aya_vision "
    "bailing_hybrid beam beit cohere2_moe cohere_asr cohere_asr_v2 colqwen2 conditional_detr cosmos3_edge "
    "cosmos3_omni d_fine deepseek_ocr2 deepseek_v2 deepseek_v3 deepseek_v32 deepseek_v4 deformable_detr deit "
    "detr dinov2 dinov2_with_registers dinov3_convnext dinov3_vit dory dots1 dots3_note "
    "dots3_note_audio_encoder dots3_note_text dots3_note_vision_encoder emu3 ergo ernie4_5_moe ernie4_5_vl_moe "
    "esm evolla exaone exaone_moe flex_olmo flint fuyu gemma3 gemma4_unified glm4_moe glm4_moe_lite glm4v_moe "
    "glm5_next glm5_next_text glm_moe_dsa glmasr got_ocr2 gpt_neox gradium_phonon_tts granite_speech "
    "granite_speech_plus granitemoe granitemoehybrid granitemoeshared gte hrm_text hunyuan_v1_moe hunyuan_vl "
    "hy_v3 hy_v4 hy_v4_vl hy_v4_vl_text hyperclovax_vision_v2 ijepa inkling2 inkling2_loop inkling2_loop_text "
    "inkling2_text inkling_mm_model internvl jamba jev jina_embeddings_v3 kimi_k25 kimi_linear kolibri1 "
    "kolibri1_1 laguna lara_mini lfm2_moe lfm3 lfm3_vl_vision liquid_codec llava llava_next llava_next_video "
    "llava_onevision llava_onevision1_5 llava_onevision1_5_vision longcat_flash lw_detr maskformer mellum mimi "
    "mimi_decoder mimi_encoder mimo_v2_flash minicpm5_moe minimax minimax_m2 minimax_m3_vl mistral3 "
    "mistral_large4 mistral_large4_text mixtral mlcd mlcd_vision mllama molmo2 molmo2_text molmo3 molmo3_text "
    "musicflamingo nemo_speechlm nemotron_h nemotron_h_omni nomic_bert olmo_hybrid olmoe ovis2_5 paddleocr_vl "
    "paligemma param2moe phimoe pi0 pi05 pixio pp_chart2table pp_doclayout_v2 pp_doclayout_v3 pp_doclayout_v4 "
    "qianfan_ocr qwen2_5_omni_thinker qwen2_5_vl qwen2_audio qwen2_moe qwen2_vl qwen3_5_moe_text qwen3_moe "
    "qwen3_next qwen3_omni_moe qwen3_omni_moe_text qwen3_omni_moe_thinker qwen3_vl_moe qwen4_exp_text "
    "qwen4_moe_text radio rf_detr rt_detr rt_detr_v2 sam3_tracker sam3_tracker_video sapiens2 sarvam_mla "
    "sarvam_moe segformer shieldgemma2 solar_open step3p5_vision step3p7 swin t5gemma2_encoder timesfm2_5 "
    "timm_wrapper tipsv2 tipsv2_dpt tipsv2_text_model tipsv2_vision_model ultrabert ultravbert unlimited_ocr "
    "vibevoice_asr video_llava videomae vipllava vit vit_mae vit_msn vivit voxtral voxtral_realtime yolos"
)
"""The types for which from_pretrained() renames or joins the saved tensors."""


def model_types_of(config: dict[str, Any]) -> set[str]:
    """Return the type of a model and those of its submodels."""
    own = {str(config["model_type"])} if "model_type" in config else set()
    return own.union(*(model_types_of(part) for part in config.values() if isinstance(part, dict)))
