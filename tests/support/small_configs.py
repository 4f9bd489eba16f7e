"""The settings that shrink most models of transformers."""

from support import zoo

SIZES = {
    32: """hidden_size d_model n_embd embed_dim emb_dim embedding_size word_embed_proj_dim attention_hidden_size
        lru_width""",
    48: """intermediate_size ffn_dim n_inner d_inner dff decoder_ffn_dim encoder_ffn_dim moe_intermediate_size d_ff
        ffn_hidden_size shared_expert_intermediate_size shared_intermediate_size intermediate_size_mlp
        expert_ffn_hidden_size""",
    4: """num_hidden_layers n_layer n_layers num_layers decoder_layers encoder_layers num_experts num_local_experts
        n_routed_experts moe_num_experts mamba_n_heads mamba_num_heads""",
    2: """num_attention_heads n_head n_heads num_heads num_key_value_heads decoder_attention_heads
        encoder_attention_heads attention_heads num_experts_per_tok moe_k linear_num_key_heads
        linear_num_value_heads""",
    16: """head_dim d_head kv_lora_rank q_lora_rank v_head_dim linear_key_head_dim linear_value_head_dim
        mamba_chunk_size chunk_size mamba_d_state state_size ssm_state_size mamba_d_head mamba_head_dim""",
    64: "mamba_d_ssm",
    8: "rotary_dim qk_rope_head_dim qk_nope_head_dim",
    1: "n_group topk_group first_k_dense_replace bos_token_id",
    0: "pad_token_id layerdrop decoder_layerdrop",
    zoo.VOCABULARY: "vocab_size vocab_size_per_layer_input",
}
SMALL = {name: size for size, names in SIZES.items() for name in names.split()}
