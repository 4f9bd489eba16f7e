"""The mapping language: valid and invalid files, their error messages, and the built-in mappings."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from holdfast.ckpt.universal.errors import LossyError, MappingError, UsageError
from holdfast.ckpt.universal.mapping import Mapped, load_layout, parse_layout
from holdfast.ckpt.universal.mapping.expression import evaluate
from holdfast.ckpt.universal.mapping.language import shipped
from holdfast.ckpt.universal.mapping.pattern import Pattern, expand
from holdfast.ckpt.universal.model import ParamGroup
from holdfast.ckpt.universal.read import Reader
from holdfast.ckpt.universal.write.writer import Details

from support import models

GIVEN = {"heads": 4, "kv_heads": 2, "hidden": 16, "intermediate": 40}


def arrays(**shapes: tuple[int, ...]) -> dict[tuple[str, str], Any]:
    found: dict[tuple[str, str], Any] = {}
    for name, shape in shapes.items():
        found |= models.states(name.replace("__", "."), shape)
    return found


def mapped(tmp_path: Path, tensors: Any, text: str, details: Details | None = None, **given: int) -> Mapped:
    saved = models.save(tmp_path / f"c{len(list(tmp_path.iterdir()))}", tensors, details)
    return Mapped(Reader(saved), parse_layout(text, "map"), given)


def refusal(tmp_path: Path, tensors: Any, text: str, **given: int) -> str:
    with pytest.raises(MappingError) as caught:
        mapped(tmp_path, tensors, text, **given)
    return str(caught.value)


# ---- arithmetic -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("7", 7),
        (7, 7),
        ("$a * ($b - 2) / 3", 8),
        ("-$a + 10", 4),
        ("17 // 3 % 4", 1),
        ("2 * -3", -6),
        ("((1))", 1),
        (" 007\n+ $if", 9),
        ("-" * 500 + "1", 1),
    ],
)
def test_expressions_follow_integer_arithmetic(text: str | int, value: int) -> None:
    assert evaluate(text, {"a": 6, "b": 6, "if": 2}) == value


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("$a / 4", "has a remainder"),
        ("1 / 0", "division by zero"),
        ("$c", "has no value"),
        ("1 +", "cannot parse"),
        ("1 2", "cannot parse"),
        ("(1", "cannot parse"),
        ("__import__('os')", "cannot parse"),
        ("a.b", "cannot parse"),
        ("9" * 19, "is too large"),
        ("(" * 250 + "1" + ")" * 250, "cannot parse"),
        ("2 ** 3", "cannot parse"),
        ("+1", "cannot parse"),
        ("$a(1)", "cannot parse"),
        ("", "cannot parse"),
        ("1+" * 400 + "1", "too long"),
        ("1152921504606846976 * 2", "is too large"),
    ],
)
def test_an_invalid_expression_is_refused(text: str, problem: str) -> None:
    with pytest.raises(MappingError, match=problem):
        evaluate(text, {"a": 6})


# ---- names ------------------------------------------------------------------------------------------------------


def test_placeholders_match_no_dots_stars_match_anything_and_repeats_must_be_equal() -> None:
    assert Pattern("a.{i}.w").match("a.12.w") == {"i": "12"}
    assert Pattern("a.{i}.w").match("a.1.2.w") is None
    assert Pattern("*w").match("a.1.w") == {"*0": "a.1."}
    assert Pattern("{i}.{i}").match("3.4") is None
    assert Pattern("{i}.{i}").match("3.3") == {"i": "3"}
    assert Pattern("a.w").match("aXw") is None


def test_alternatives_expand_in_order() -> None:
    assert [p.text for p in expand("l.{i}.{q,k}.{w,b}")] == ["l.{i}.q.w", "l.{i}.q.b", "l.{i}.k.w", "l.{i}.k.b"]


# ---- validation ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("rule", "problem"),
    [
        ('match = "a"\nop = "renmae"', "unknown operation"),
        ('match = "a"\nto = "b"\naxsi = 0', "unknown key"),
        ('match = "a"\nto = "b"\nop = "scale"', "missing a required key"),
        ('op = "drop"\nlossy = true', "has no match key"),
        ('match = "a"\nop = "drop"', "drops tensors"),
        ('match = "a"\nto = "b"\nop = "cast"\ndtype = "BF16"', "casts without naming a source dtype"),
        ('match = "a"\nto = "b"\nop = "cast"\ndtype = "BF16"\nfrom = "F32"', "casts without naming a source dtype"),
        ('match = "a"\nto = "b"\nop = "scale"\nby = 3', "not a power of two"),
        ('match = "a"\nto = "b"\nop = "unpad"\naxis = 0\nsize = 3', "padding"),
        ('match = "a.{i}"\nto = "b"', "different placeholders"),
        ('match = "a"\nto = "b.{i}"', "different placeholders"),
        ('match = "{a,b}"\nto = "c"', "wrong number of names"),
        ('match = "a"\nto = "c"\nop = "concat"\naxis = 0', "wrong number of names"),
        ('match = "a"\nto = ["b", "c"]\nop = "split"\naxis = 0\nsizes = ["$x", 1]', "not declared"),
        ('match = "a"\nto = ["b", "c"]\nop = "split"\naxis = 0\nsizes = ["1 +* 2", true]', "integer or an expression"),
        ('match = "a"\nto = "b"\nop = "permute"\naxis = 0\nview = [2, 2]\norder = [1, 1]', "each axis exactly once"),
        ('match = "a"\nto = "b"\noptional = 1', "true or false"),
        ('match = "a{"\nto = "b"', "brace"),
        ('match = "e.{e}"\nto = "b"\nop = "stack"', "wrong number of names"),
        ('match = "e"\nto = "b"\nop = "stack"\nover = "e"', "over must name a placeholder"),
    ],
)
def test_an_invalid_rule_is_refused_without_a_checkpoint(rule: str, problem: str) -> None:
    with pytest.raises(MappingError, match=problem):
        parse_layout(f"[[rule]]\n{rule}\n")


def test_a_file_that_is_not_a_mapping_is_refused() -> None:
    for text in ("", "x = [", "[layout]\nname = 'x'", "[[rule]]\nmatch='a'\nto='b'\n[other]\n", "rule = 3"):
        with pytest.raises(MappingError):
            parse_layout(text)
    with pytest.raises(UsageError, match="llama-megatron"):
        load_layout("llama-megatorn")


# ---- total, unambiguous, complete ---------------------------------------------------------------------------------


def test_an_unmatched_tensor_is_an_error_unless_otherwise_is_set(tmp_path: Path) -> None:
    tensors = arrays(a=(2,), b=(2,))
    rule = '[[rule]]\nmatch = "a"\nto = "c"\n'
    assert "match no rule" in refusal(tmp_path, tensors, rule)
    assert "'b'" in refusal(tmp_path, tensors, rule)
    kept = mapped(tmp_path, tensors, f'[layout]\notherwise = "keep"\n{rule}')
    assert {name for name, _ in kept.checkpoint.states} == {"b", "c"}
    dropped = mapped(tmp_path, tensors, f'[layout]\notherwise = "drop"\n{rule}')
    assert {name for name, _ in dropped.checkpoint.states} == {"c"}
    assert "b" in dropped.losses[0]


def test_two_rules_that_match_one_tensor_are_both_named(tmp_path: Path) -> None:
    text = '[[rule]]\nmatch = "a.{i}"\nto = "b.{i}"\n[[rule]]\nmatch = "*.0"\nto = "c*"\noptional = true\n'
    found = refusal(tmp_path, arrays(a__0=(2,)), text)
    assert "two rules match the same tensor" in found
    assert "tensor=a.0" in found
    assert "rule 1" in found
    assert "rule 2" in found


def test_two_rules_that_produce_one_tensor_are_both_named(tmp_path: Path) -> None:
    found = refusal(tmp_path, arrays(a=(2,), b=(2,)), '[[rule]]\nmatch="a"\nto="c"\n[[rule]]\nmatch="b"\nto="c"\n')
    assert "two rules produce the same tensor" in found
    assert "tensor=c" in found
    assert "rule 1" in found


def test_a_rule_that_matches_nothing_is_an_error_unless_it_is_optional(tmp_path: Path) -> None:
    text = '[[rule]]\nmatch = "a"\n[[rule]]\nmatch = "bias"\n'
    assert "matches no tensor" in refusal(tmp_path, arrays(a=(2,)), text)
    mapped(tmp_path, arrays(a=(2,)), text + "optional = true\n")


def test_a_missing_part_is_named(tmp_path: Path) -> None:
    text = '[[rule]]\nmatch = "l.{i}.{q,k}"\nto = "l.{i}.qk"\nop = "concat"\naxis = 0\n'
    assert "missing=l.0.k" in refusal(tmp_path, arrays(l__0__q=(2, 2)), text)


def test_a_variable_without_a_value_says_how_to_give_it(tmp_path: Path) -> None:
    text = (
        '[variables]\nrows = ""\n[[rule]]\nmatch="a"\nto=["b","c"]\nop="split"\naxis=0\nsizes=["$rows", "6 - $rows"]\n'
    )
    assert "--set rows=N" in refusal(tmp_path, arrays(a=(6, 2)), text)
    assert mapped(tmp_path, arrays(a=(6, 2)), text, rows=4).checkpoint.tensor("b", "fp32").shape == (4, 2)
    assert "one non-negative entry per part" in refusal(tmp_path, arrays(a=(6, 2)), text, rows=7)
    assert "add up" in refusal(tmp_path, arrays(a=(7, 2)), text, rows=4)


def test_variables_come_from_the_models_config_from_shapes_and_from_each_other(tmp_path: Path) -> None:
    text = """
[variables]
heads = { config = "num_attention_heads" }
hidden = { shape = ["a", 1] }
head_dim = "$hidden / $heads"
other = { config = "absent", default = "$head_dim * 2" }
[[rule]]
match = "a"
op = "require"
shape = ["$heads", "$hidden"]
[[rule]]
match = "b"
op = "require"
shape = ["$other"]
"""
    saved = models.save(
        tmp_path / "c", arrays(a=(4, 12), b=(6,)), Details(metadata={"model_config": {"num_attention_heads": 4}})
    )
    Mapped(Reader(saved), parse_layout(text), {})
    with pytest.raises(MappingError, match="required shape"):
        Mapped(Reader(saved), parse_layout(text), {"heads": 2})


# ---- every state, steps, groups, ties -----------------------------------------------------------------------------


def test_optimizer_state_is_mapped_with_its_weight(tmp_path: Path) -> None:
    tensors = arrays(q=(4, 3), k=(4, 3))
    view = mapped(
        tmp_path, tensors, '[[rule]]\nmatch="{q,k}"\nto="qk"\nop="concat_grouped"\naxis=0\ngroups=2\nsizes=[2,2]\n'
    )
    found = models.load(view)
    for state in ("weight", "fp32", "exp_avg", "exp_avg_sq"):
        q, k = tensors["q", state], tensors["k", state]
        assert np.array_equal(found["qk", state], np.concatenate([q[:2], k[:2], q[2:], k[2:]]))


def test_parameters_at_different_steps_or_in_different_groups_cannot_be_joined(tmp_path: Path) -> None:
    tensors = arrays(q=(2, 3), k=(2, 3))
    text = '[[rule]]\nmatch="{q,k}"\nto="qk"\nop="concat"\naxis=0\n'
    one = Details(steps={"q": 3, "k": 4})
    with pytest.raises(MappingError, match="different steps"):
        mapped(tmp_path, tensors, text, one)
    two = Details(groups=(ParamGroup(0, {"lr": 1.0}, ("q",)), ParamGroup(1, {"lr": 2.0}, ("k",))))
    with pytest.raises(MappingError, match="groups with different hyperparameters"):
        mapped(tmp_path, tensors, text, two)
    both = Details(
        groups=(ParamGroup(0, {"lr": 1.0}, ("q",)), ParamGroup(1, {"lr": 1.0}, ("k",))), steps={"q": 3, "k": 3}
    )
    view = mapped(tmp_path, tensors, text, both)
    assert [group.params for group in view.checkpoint.groups] == [("qk",), ()]
    assert view.checkpoint.steps == {"qk": 3}


def test_a_state_that_only_one_part_has_is_named(tmp_path: Path) -> None:
    tensors = arrays(q=(2, 3), k=(2, 3))
    text = '[[rule]]\nmatch="{q,k}"\nto="qk"\nop="concat"\naxis=0\n'
    for name, lacks in (("k", "k"), ("q", "q")):
        fewer = {key: array for key, array in tensors.items() if key != (name, "exp_avg")}
        assert f"lacks={lacks}" in refusal(tmp_path, fewer, text)


def test_tied_parameters_are_never_untied_silently(tmp_path: Path) -> None:
    tensors, tied = arrays(embed=(4, 3)), Details(aliases={"head": "embed"})
    view = mapped(tmp_path, tensors, '[[rule]]\nmatch="embed"\nto="e"\n[[rule]]\nmatch="head"\nto="h"\n', tied)
    assert view.checkpoint.aliases == {"h": "e"}
    both = '[[rule]]\nmatch="{embed,head}"\nto="{e,h}"\nop="transpose"\n'
    assert mapped(tmp_path, tensors, both, tied).checkpoint.aliases == {"h": "e"}
    apart = '[[rule]]\nmatch="embed"\nto="e"\nop="transpose"\n[[rule]]\nmatch="head"\nto="h"\n'
    with pytest.raises(MappingError, match="would untie"):
        mapped(tmp_path, tensors, apart, tied)
    dropped = '[[rule]]\nmatch="embed"\nto="e"\n[[rule]]\nmatch="head"\nop="drop"\nlossy=true\n'
    gone = mapped(tmp_path, tensors, dropped, tied)
    assert (gone.checkpoint.aliases, gone.losses) == ({}, ())


def test_a_tied_name_that_is_kept_follows_its_owner(tmp_path: Path) -> None:
    tensors, tied = arrays(embed=(4, 3)), Details(aliases={"head": "embed"})
    text = '[layout]\notherwise="keep"\n[[rule]]\nmatch="embed"\nto="e"\n'
    assert mapped(tmp_path, tensors, text, tied).checkpoint.aliases == {"head": "e"}
    with pytest.raises(MappingError, match="would untie"):
        mapped(tmp_path, tensors, text + 'op="transpose"\n', tied)


@pytest.mark.parametrize("rule", ["match=5", 'match="a"\nto=true', 'match="a"\nop=["drop"]'])
def test_a_rule_with_a_value_of_another_type_is_refused(rule: str) -> None:
    with pytest.raises(MappingError):
        parse_layout(f"[[rule]]\n{rule}\n")


def test_tie_makes_an_equal_copy_an_alias_and_refuses_an_unequal_one_when_it_is_read(tmp_path: Path) -> None:
    tensors = arrays(e=(4, 3))
    tensors |= {("h", state): array.copy() for (_, state), array in tensors.items()}
    text = '[[rule]]\nmatch="e"\nto="embed"\n[[rule]]\nmatch="h"\nto="head"\nop="tie"\nof="embed"\n'
    view = mapped(tmp_path, tensors, text)
    assert view.checkpoint.aliases == {"head": "embed"}
    assert np.array_equal(models.load(view)["embed", "fp32"], tensors["e", "fp32"])
    back = Mapped(view, parse_layout(text), {}, reverse=True)
    assert back.checkpoint.aliases == {"h": "e"}
    tensors["h", "fp32"][2, 1] += 1
    with pytest.raises(MappingError, match="copies that should be equal differ"):
        models.load(mapped(tmp_path, tensors, text))


def test_nonzero_padding_is_never_dropped_silently(tmp_path: Path) -> None:
    text = '[[rule]]\nmatch="a"\nop="unpad"\naxis=0\nsize=3\npadded=5\n'
    tensors = {("a", "fp32"): np.arange(10, dtype=np.float32).reshape(5, 2)}
    view = mapped(tmp_path, tensors, text)
    with pytest.raises(LossyError, match="padding is not zero"):
        view.read("a", "fp32")
    tensors["a", "fp32"][3:] = 0
    assert np.array_equal(models.load(mapped(tmp_path, tensors, text))["a", "fp32"], tensors["a", "fp32"][:3])
    tensors["a", "fp32"][3:] = 1
    said = mapped(tmp_path, tensors, text + "lossy = true\n")
    assert np.array_equal(models.load(said)["a", "fp32"], tensors["a", "fp32"][:3])
    assert said.losses


def test_each_state_is_scaled_with_its_own_power(tmp_path: Path) -> None:
    tensors = {("a", state): np.full(3, 8.0, np.float32) for state in ("fp32", "exp_avg", "exp_avg_sq")}
    found = models.load(mapped(tmp_path, tensors, '[[rule]]\nmatch="a"\nop="scale"\nby=4\n'))
    assert [found["a", s][0] for s in ("fp32", "exp_avg", "exp_avg_sq")] == [32.0, 2.0, 0.5]


def test_a_cast_applies_to_weights_but_not_to_optimizer_state(tmp_path: Path) -> None:
    tensors = arrays(a=(3, 2))
    found = models.load(mapped(tmp_path, tensors, '[[rule]]\nmatch="a"\nop="cast"\ndtype="F32"\nfrom="BF16"\n'))
    assert found["a", "weight"].dtype == np.float32
    assert np.array_equal(found["a", "weight"].view(np.uint32), tensors["a", "weight"].astype(np.uint32) << 16)
    assert np.array_equal(found["a", "exp_avg"], tensors["a", "exp_avg"])


def test_experts_are_stacked_in_the_order_of_their_numbers(tmp_path: Path) -> None:
    tensors = {(f"l.0.e.{e}.w", "fp32"): np.full((2, 3), e, np.float32) for e in range(12)}
    text = '[[rule]]\nmatch="l.{i}.e.{e}.w"\nto="l.{i}.w"\nop="stack"\nover="e"\n'
    view = mapped(tmp_path, tensors, text)
    assert np.array_equal(models.load(view)["l.0.w", "fp32"][:, 0, 0], np.arange(12))
    assert models.same(models.load(Mapped(view, parse_layout(text), {}, reverse=True)), tensors)
    del tensors["l.0.e.5.w", "fp32"]
    assert "not numbered" in refusal(tmp_path, tensors, text)


# ---- shipped files ------------------------------------------------------------------------------------------------


def test_every_shipped_file_can_be_read_and_reversed() -> None:
    assert {"gpt2", "llama-megatron", "llama-torchtitan"} <= set(shipped())
    for name in shipped():
        layout = load_layout(name)
        assert len(layout.inverted().inverted().rules) == sum(rule.op.kind != "drop" for rule in layout.rules) > 0


def test_megatrons_fused_qkv_has_for_each_key_value_head_its_queries_its_key_and_its_value(tmp_path: Path) -> None:
    tensors = models.llama()
    saved = models.save(tmp_path / "c", tensors, models.details(tensors))
    layout = load_layout("llama-megatron")
    found = models.load(Mapped(Reader(saved), layout, GIVEN))
    for state in ("weight", "exp_avg"):
        q, k, v = (tensors[f"model.layers.1.self_attn.{x}_proj.weight", state].reshape(-1, 4, 16) for x in "qkv")
        expected = np.concatenate([q[0], q[1], k[0], v[0], q[2], q[3], k[1], v[1]])
        assert np.array_equal(found["decoder.layers.1.self_attention.linear_qkv.weight", state], expected)


def test_torchtitans_queries_are_those_of_metas_rotary_embedding(tmp_path: Path) -> None:
    tensors = models.llama()
    saved = models.save(tmp_path / "c", tensors)
    found = models.load(Mapped(Reader(saved), load_layout("llama-torchtitan"), {"heads": 4, "kv_heads": 2}))
    # Hugging Face converts Meta's weights with w.view(heads, dim // 2, 2, in).transpose(1, 2).
    meta = found["layers.0.attention.wq.weight", "fp32"]
    theirs = meta.reshape(4, 2, 2, 16).transpose(0, 2, 1, 3).reshape(16, 16)
    assert np.array_equal(theirs, tensors["model.layers.0.self_attn.q_proj.weight", "fp32"])


@pytest.mark.parametrize("name", ["llama-megatron", "llama-torchtitan"])
def test_llama_comes_back_from_a_shipped_mapping_bit_for_bit(tmp_path: Path, name: str) -> None:
    tensors = models.llama()
    saved = models.save(tmp_path / "c", tensors, models.details(tensors))
    layout = load_layout(name)
    given = {key: value for key, value in GIVEN.items() if key in layout.variables}
    there = Mapped(Reader(saved), layout, given)
    back = Mapped(there, layout, given, reverse=True)
    assert models.same(models.load(back), tensors)
    assert back.checkpoint.groups == saved.groups
    assert back.checkpoint.steps == saved.steps


@pytest.mark.parametrize("prefix", ["", "transformer."])
def test_gpt2s_matrices_are_transposed_and_come_back(tmp_path: Path, prefix: str) -> None:
    tensors: dict[tuple[str, str], Any] = {}
    shapes = {"h.0.attn.c_attn": (8, 24), "h.0.attn.c_proj": (8, 8), "h.0.mlp.c_fc": (8, 32), "h.0.mlp.c_proj": (32, 8)}
    for name, shape in shapes.items():
        tensors |= models.states(f"{prefix}{name}.weight", shape) | models.states(f"{prefix}{name}.bias", shape[1:])
    for name in ("h.0.ln_1", "h.0.ln_2", "ln_f"):
        tensors |= models.states(f"{prefix}{name}.weight", (8,)) | models.states(f"{prefix}{name}.bias", (8,))
    tensors |= models.states(f"{prefix}wte.weight", (11, 8)) | models.states(f"{prefix}wpe.weight", (5, 8))
    saved = models.save(tmp_path / "c", tensors, Details(aliases={"lm_head.weight": f"{prefix}wte.weight"}))
    there = Mapped(Reader(saved), load_layout("gpt2"), {})
    assert there.checkpoint.tensor(f"{prefix}h.0.attn.c_attn.weight", "weight").shape == (24, 8)
    assert there.checkpoint.aliases == {"lm_head.weight": f"{prefix}wte.weight"}
    assert models.same(models.load(Mapped(there, load_layout("gpt2"), {}, reverse=True)), tensors)
