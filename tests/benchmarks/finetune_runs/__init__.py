"""The parts of the benchmark `finetune`: its tasks, the rival, the judge, and the real commands."""
