"""The two kinds of language models: our decoder, and one that `transformers` computes.

Both have `config`, `device`, `embeddings`, `layers`, `plan`, `summed_loss`, `loss`, `passes` and `reader`.
Only our decoder can be split into stages.
"""

from model.architectures.transformer import Stage, Transformer
from model.architectures.wrapped.wrapped_model import WrappedModel

LanguageModel = Transformer | WrappedModel
ModelPart = Stage | WrappedModel
"""What one peer trains: a full model, or a stage."""
