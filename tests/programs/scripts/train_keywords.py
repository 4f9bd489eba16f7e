"""Trains a classifier of sounds with SpeechBrain's Brain, as its recipes do."""

import speechbrain as sb
import torch
from speechbrain.dataio.batch import PaddedBatch
from speechbrain.lobes.features import Fbank
from speechbrain.lobes.models.VanillaNN import VanillaNN
from speechbrain.nnet.pooling import StatisticsPooling
from speechbrain.processing.features import InputNormalization


class KeywordBrain(sb.Brain):
    def compute_forward(self, batch: PaddedBatch, stage: sb.Stage) -> torch.Tensor:
        waves, lengths = batch.wave
        features = self.modules.normalize(self.modules.features(waves), lengths)
        return self.modules.classifier(self.modules.pooling(self.modules.embedding(features), lengths)).log_softmax(-1)

    def compute_objectives(self, scores: torch.Tensor, batch: PaddedBatch, stage: sb.Stage) -> torch.Tensor:
        return sb.nnet.losses.nll_loss(scores, batch.label.data)

    def on_stage_end(self, stage: sb.Stage, stage_loss: float, epoch: int) -> None:
        if stage == sb.Stage.VALID:
            state = {"modules": self.modules.state_dict(), "optimizer": self.optimizer.state_dict()}
            sb.utils.distributed.run_on_main(torch.save, args=[state, f"out/epoch{epoch}.pt"])


def sounds(count: int) -> sb.dataio.dataset.DynamicItemDataset:
    data = {str(n): {"wave": torch.randn(3200 + 40 * n), "label": torch.tensor([n % 3])} for n in range(count)}
    return sb.dataio.dataset.DynamicItemDataset(data, output_keys=["wave", "label"])


options = {"device": "cpu", "distributed_backend": "gloo"}
sb.utils.distributed.ddp_init_group(options)
torch.manual_seed(0)
sb.create_experiment_directory("out")
modules = {
    "features": Fbank(n_mels=8),
    "normalize": InputNormalization(),
    "embedding": VanillaNN([None, None, 8], dnn_neurons=8),
    "pooling": StatisticsPooling(),
    "classifier": sb.nnet.linear.Linear(3, input_size=16),
}
brain = KeywordBrain(modules, torch.optim.Adam, hparams={}, run_opts=options)
loading = {"batch_size": 4, "shuffle": True}
brain.fit(sb.utils.epoch_loop.EpochCounter(12), sounds(64), sounds(8), train_loader_kwargs=loading)
