"""The callbacks in the real trainers of transformers, trl and Lightning, with a fake peer."""

import json
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.data import DataLoader

import llm_node
from llm_node.api.frozen import check_frozen, fingerprints
from node.learners.script.channel import ScriptChannel
from node.learners.script.script_learner import ScriptLearner
from node.rounds.training_state import ALL_WEIGHTS
from tests.llm_node.api.fake_peer import Story, fake_peer, wait_for_steps
from tests.llm_node.api.real_run import EXAMPLES
from tests.llm_node.api.scripts import add_one, net, values_of
from tests.llm_node.api.tiny_model import SUM_WORDS, save_tiny_model
from tests.waiting import eventually_blocking

FINAL = 0.125
ROWS = torch.arange(64.0).view(32, 2) / 64
ARGUMENTS = SimpleNamespace(train_batch_size=1, gradient_accumulation_steps=1, load_best_model_at_end=False)


def ending(first: str, hashes: list[float]) -> Story:
    """Either the run or the script ends first. All final weights are FINAL. Adds the hash of the batches to `hashes`."""

    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        hashes.append(eventually_blocking(lambda: channel.counters.batches_hash))
        if first == "script":
            eventually_blocking(lambda: channel.counters.is_waiting)
        wait_for_steps(learner, 1)
        channel.counters.may_train = False
        learner.flat.theta.fill_(FINAL)
        learner.restart()

    return story


def test_the_callback_answers_during_an_evaluation_even_if_the_loss_evaluates_too() -> None:
    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        assert learner.evaluate() == 0.5
        add_one(learner, channel)

    def evaluate() -> float:
        callback.on_prediction_step(ARGUMENTS, SimpleNamespace(), control)
        return 0.5

    model = net()
    control = SimpleNamespace(should_training_stop=False)
    callback = llm_node.SwarmCallback("link", loss=evaluate)
    with fake_peer(net(1.0), story):
        callback.on_train_begin(ARGUMENTS, None, control, model=model)
        callback.on_step_end(ARGUMENTS, None, control)
        while not control.should_training_stop:
            evaluate()
        callback.on_train_end(None, None, control)
    evaluate()
    assert values_of(model) == {2.0}


def test_the_trainer_must_save_if_the_run_ends_in_the_evaluation_after_an_epoch() -> None:
    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        eventually_blocking(lambda: is_evaluating)

    is_evaluating = False
    control = SimpleNamespace(should_training_stop=False, should_save=False)
    callback = llm_node.SwarmCallback("link")
    with fake_peer(net(), story):
        callback.on_train_begin(ARGUMENTS, None, control, model=net())
        callback.on_step_end(ARGUMENTS, None, control)
        callback.on_epoch_end(None, SimpleNamespace(global_step=1, max_steps=100), control)
        is_evaluating = True
        while not control.should_training_stop:
            callback.on_prediction_step(ARGUMENTS, SimpleNamespace(), control)
        assert control.should_save
        callback.on_train_end(None, None, control)


class Regression(nn.Linear):
    def __init__(self) -> None:
        super().__init__(2, 1)

    def forward(self, rows: Tensor) -> dict[str, Tensor]:  # type: ignore[override]
        return {"loss": super().forward(rows).square().mean()}


def saved_values(folder: Path) -> set[float]:
    """The values in the Trainer's last checkpoint."""
    last = max(folder.glob("checkpoint-*"), key=lambda path: int(path.name.partition("-")[2]))
    return {value for tensor in load_file(last / "model.safetensors").values() for value in tensor.flatten().tolist()}


@pytest.mark.slow
def test_the_trainer_of_transformers_saves_the_final_model_and_has_other_batches_on_each_peer(tmp_path: Path) -> None:
    from transformers import Trainer, TrainingArguments

    hashes: list[float] = []
    for first, max_steps in (("run", 10**9), ("script", 5)):
        arguments = TrainingArguments(tmp_path / first, max_steps=max_steps, save_steps=10**9, use_cpu=True, seed=1337)
        data = [{"rows": row} for row in ROWS]
        trainer = Trainer(Regression(), arguments, train_dataset=data, callbacks=[llm_node.SwarmCallback("link")])
        with fake_peer(Regression(), ending(first, hashes)):
            trainer.train()
        assert saved_values(tmp_path / first) == {FINAL}
    assert hashes[0] != hashes[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "strategy"), [("script", "steps"), ("script", "best"), ("run", "steps"), ("callback", "epoch")]
)
@pytest.mark.expects_warning("load_best_model_at_end")
def test_the_trainer_ends_with_the_final_model_even_if_it_has_a_checkpoint_with_a_better_metric(
    tmp_path: Path, first: str, strategy: str
) -> None:
    from transformers import EarlyStoppingCallback, Trainer, TrainingArguments

    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        eventually_blocking(lambda: trainer.state.global_step >= 3 if first == "run" else channel.counters.is_waiting)
        learner.read_weights(ALL_WEIGHTS)
        sent = set(learner.flat.theta.tolist())
        assert sent != set(evaluated[0].tolist()), "the swarm must not get the weights of an old checkpoint"
        channel.counters.may_train = False
        learner.flat.theta.fill_(FINAL)
        learner.restart()

    def evaluate(**unused: Any) -> dict[str, float]:
        """Each result is worse than the one before."""
        evaluated.append(nn.utils.parameters_to_vector(model.parameters()).detach())
        metrics = {"eval_loss": float(len(evaluated))}
        trainer.callback_handler.on_evaluate(arguments, trainer.state, trainer.control, metrics)
        return metrics

    evaluated: list[Tensor] = []
    arguments = TrainingArguments(
        tmp_path,
        max_steps=5 if first == "script" else 10**6,
        eval_strategy="epoch" if strategy == "epoch" else "steps",
        save_strategy=strategy,
        eval_steps=2,
        save_steps=2,
        save_total_limit=1,
        load_best_model_at_end=True,
        use_cpu=True,
    )
    model, data = Regression(), [{"rows": row} for row in ROWS]
    callbacks = [llm_node.SwarmCallback("link"), *[EarlyStoppingCallback()] * (first == "callback")]
    trainer = Trainer(model, arguments, train_dataset=data, eval_dataset=data, callbacks=callbacks)
    trainer.evaluate = evaluate
    with fake_peer(Regression(), story):
        trainer.train()
    assert values_of(model) == {FINAL}
    if first != "callback":
        assert saved_values(tmp_path) == set(evaluated[-1].tolist()) == {FINAL}
        assert trainer.state.best_model_checkpoint.endswith(f"checkpoint-{trainer.state.global_step}")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["dpo", "grpo"])
def test_an_example_with_trl_saves_the_final_model_and_has_other_batches_on_each_peer(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from transformers import AutoModelForCausalLM

    monkeypatch.chdir(tmp_path)
    save_tiny_model(tmp_path / "tiny", SUM_WORDS)
    pairs = [{"prompt": f"{a} + {b} =", "chosen": f" {a + b}", "rejected": " +"} for a in range(5) for b in range(5)]
    Path("pairs.jsonl").write_text("\n".join(map(json.dumps, pairs)))
    hashes: list[float] = []
    for first, steps in (("run", 10**6), ("script", 4)):
        arguments = ["link", "--model=tiny", f"--steps={steps}", f"--output={first}"]
        monkeypatch.setattr(sys, "argv", [name, *arguments, *["--data=pairs.jsonl"] * (name == "dpo")])
        with fake_peer(AutoModelForCausalLM.from_pretrained("tiny"), ending(first, hashes)):
            runpy.run_path(str(EXAMPLES / f"{name}.py"), run_name="__main__")
        assert saved_values(tmp_path / first) == {FINAL}
    assert hashes[0] != hashes[1]


@pytest.mark.slow
def test_dpo_with_an_unseeded_adapter_joins_and_has_the_same_reference_model(tmp_path: Path) -> None:
    from datasets import Dataset
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM
    from trl import DPOConfig, DPOTrainer
    from trl.trainer.utils import use_adapter

    def trainer(seed: int) -> Any:
        torch.manual_seed(seed)
        lora = LoraConfig(r=2, target_modules="all-linear", task_type="CAUSAL_LM")
        model = get_peft_model(AutoModelForCausalLM.from_pretrained(tmp_path), lora)
        config = DPOConfig(str(tmp_path / "out"), max_steps=4, bf16=False, use_cpu=True)
        pairs = Dataset.from_list([{"prompt": "1 + 1 =", "chosen": " 2", "rejected": " +"}])
        return DPOTrainer(model, args=config, train_dataset=pairs, callbacks=[llm_node.SwarmCallback("link")])

    def reference_logits(model: Any) -> Any:
        with use_adapter(model.eval(), "ref" if "ref" in model.peft_config else None):
            return model(torch.tensor([[1, 2, 3]])).logits

    save_tiny_model(tmp_path, SUM_WORDS)
    host, friend = map(trainer, (0, 1))
    with fake_peer(host.model, ending("script", [])):
        friend.train()
    assert torch.equal(reference_logits(friend.model), reference_logits(host.model))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["LoraConfig", "LoHaConfig", "LoKrConfig"])
def test_frozen_adapters_may_differ_only_if_both_add_zero(kind: str) -> None:
    import peft

    def adapted(seed: int, *, offset: float = 0.0) -> Any:
        torch.manual_seed(0)
        base = nn.Sequential(nn.Linear(8, 8))
        torch.manual_seed(seed)
        model = peft.inject_adapter_in_model(getattr(peft, kind)(r=2, target_modules=["0"]), base)
        for parameter in model.parameters():
            parameter.data += offset * (not parameter.any())
        return model

    check_frozen(adapted(1), fingerprints(adapted(2), shared=()))
    for own, other in ((0.0, 0.1), (0.1, 0.0), (0.1, 0.1)):
        with pytest.raises(llm_node.SwarmError, match="differs"):
            check_frozen(adapted(1, offset=own), fingerprints(adapted(2, offset=other), shared=()))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*(does not have many workers|available but not used|LeafSpec)")
def test_lightning_saves_the_final_model_and_has_other_batches_on_each_peer(tmp_path: Path) -> None:
    import lightning

    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.layer = Regression()

        def training_step(self, batch: Tensor) -> Any:
            return self.layer(batch)

        def validation_step(self, batch: Tensor) -> None:
            self.layer(batch)

        def configure_optimizers(self) -> Any:
            return torch.optim.Adam(self.parameters())

    hashes: list[float] = []
    rows: Any = ROWS
    for first, epochs in (("run", 10**6), ("script", 2)):
        lightning.seed_everything(1337)
        trainer = lightning.Trainer(
            accelerator="cpu",
            default_root_dir=tmp_path / first,
            min_epochs=epochs,
            max_epochs=epochs,
            accumulate_grad_batches=2,
            logger=False,
            enable_progress_bar=False,
            callbacks=[llm_node.LightningCallback("link")],
        )
        with fake_peer(Module(), ending(first, hashes)):
            trainer.fit(Module(), DataLoader(rows, batch_size=4, shuffle=True), DataLoader(rows, batch_size=16))
        saved = {path.name: torch.load(path)["state_dict"] for path in (tmp_path / first).rglob("*.ckpt")}
        assert "final.ckpt" in saved
        assert all((tensor == FINAL).all() for weights in saved.values() for tensor in weights.values())
    assert hashes[0] != hashes[1]


@pytest.mark.slow
def test_ranks_with_different_seeds_still_draw_different_noise_under_lightning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(llm_node.LightningCallback, "_join", lambda *unused: 5)
    monkeypatch.setenv("PL_GLOBAL_SEED", "0")  # so that both are restored after the test
    monkeypatch.setenv("PL_SEED_WORKERS", "0")
    noise = []
    for rank_seed in (0, 1, 1):
        torch.manual_seed(rank_seed)
        llm_node.LightningCallback("link").on_fit_start(SimpleNamespace(optimizers=[]), None)
        noise.append(float(torch.rand(())))
    assert noise[0] != noise[1] == noise[2]


@pytest.mark.slow
def test_lightning_counts_the_samples_of_a_nested_batch_and_leaves_after_an_exception(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    callback = llm_node.LightningCallback("link")
    monkeypatch.setattr(callback, "_step", step := Mock(return_value=False))
    monkeypatch.setattr(callback, "close", close := Mock())
    trainer = SimpleNamespace(global_step=1, current_epoch=0, max_epochs=9, max_steps=-1)
    callback.on_train_batch_end(trainer, None, None, {"name": "abc", "pair": (torch.tensor(1), [ROWS])}, 0)
    step.assert_called_once_with(len(ROWS), loss=None)
    callback.on_exception(trainer, None, KeyError())
    close.assert_called_once()
