"""The check of a loop's source refuses what would go wrong in a run, and lets ordinary forms pass."""

import runpy
import sys
from textwrap import dedent

import pytest

from diloco._loop.check import check_script

START = """
class Optimizer:
    def steps(self, *_, keep=(), **__):
        check(has_epochs=False, kept=list(keep))
    def epochs(self, *_, keep=(), **__):
        check(has_epochs=True, kept=list(keep))
    batches = steps
optimizer, loader, average = Optimizer(), [], object()
def adjust_rate(optimizer, epoch):
    for param_group in optimizer.param_groups:
        param_group["lr"] = 0.1 * epoch
"""
STEPS, EPOCHS = "for step in optimizer.steps(9):\n loss.backward()\n", "for epoch in optimizer.epochs(3, loader):\n"
BATCHES = f"{EPOCHS} total = 0\n for i, (x, y) in enumerate(loader):\n  loss.backward()\n  total += loss.item()\n"
IN_A_FUNCTION = """
def train(batches, epoch):
    size, total = len(batches.dataset), 0
    for i, batch in enumerate(batches):
        loss.backward()
        total += loss
        {}
    return {}
for epoch in optimizer.epochs(3, loader):
    train(loader, epoch)
"""


class PassedError(Exception):
    pass


def refusal_of(source, tmp_path):
    def check(has_epochs, kept):
        check_script(sys._getframe(2), kept, has_epochs=has_epochs)
        raise PassedError

    (script := tmp_path / "train.py").write_text(START + dedent(source) + "\n")
    with pytest.raises((PassedError, ValueError)) as found:
        runpy.run_path(str(script), {"check": check})
    return str(found.value)


@pytest.mark.parametrize(
    ("source", "advice"),
    [
        (f"{BATCHES}  group['lr'] = cos(epoch + i / len(loader))", "`optimizer.enumerate(loader)`"),
        (f"{BATCHES}  part = i / len(loader)\n  adjust_rate(optimizer, epoch + part)", "optimizer.enumerate"),
        (f"{BATCHES}  scheduler.step(epoch + i / len(loader))", "optimizer.enumerate"),
        (f"{BATCHES}  if (i + 1) % 4 == 0 or i + 1 == len(loader):\n   optimizer.step()", "optimizer.enumerate"),
        (IN_A_FUNCTION.format("adjust_rate(optimizer, epoch + i / 9)", 0), "`optimizer.enumerate(batches)`"),
        (f"{BATCHES}  made += 1\n  if made >= 100:\n   break", "`made = optimizer.position + 1`"),
        (f"{STEPS} self.made += 1\n group['lr'] = get_lr(self.made)", "`self.made = optimizer.position + 1`"),
        (f"{BATCHES} print(total / len(loader.dataset))", "optimizer.epoch_samples"),
        (f"{BATCHES}  a, n = a + loss, n + len(y)\n print(a / len(loader.dataset))", "optimizer.epoch_samples"),
        (f"{BATCHES} total /= sizes[phase]", "in place of `sizes[phase]`"),
        (IN_A_FUNCTION.format("pass", "total / size"), "optimizer.epoch_samples"),
        (f"{STEPS} total += loss\n for _ in optimizer.pause(100):\n  print(total / 100)", "a count that you raise"),
        (f"{STEPS} total += loss\n print(total / (step + 1))", "a count that you raise"),
        (f"{STEPS} if step == 5:\n  group['lr'] *= 0.1", "a condition with `>=`"),
        (f"{STEPS} if step % 5 == 0:\n  scheduler.step()", "into a `pause()`"),
        (f"{STEPS} if step == 5:\n  model.requires_grad_(True)", "a condition with `>=`"),
        (f"{STEPS} for _ in optimizer.pause(5):\n  if loss < lowest:\n   lowest = loss\n   torch.save(1)", "keep=best"),
        (f"{STEPS} group['lr'] = rate\n for _ in optimizer.pause(5):\n  rate /= 4", "into that pause()"),
        (f"{STEPS} average.update_parameters(model)", "`keep=average`"),
        ("bar = enumerate(optimizer.steps(9))\nfor _, step in bar:\n if step: break", "hides a `break`"),
    ],
)
def test_a_line_that_would_go_wrong_is_shown_with_its_replacement(tmp_path, source, advice):
    said = refusal_of(source, tmp_path)
    assert advice in said and "train.py, line " in said and said.endswith("[refused-loop]")


@pytest.mark.parametrize(
    "source",
    [
        f"{BATCHES}  if i % 2000 == 1999:\n   print(total / 2000)\n   total = 0",
        f"{BATCHES}  print(total / (i + 1))\n scheduler.step(total / len(loader))",
        f"{BATCHES}  mean = total / (i + 1)\n scheduler.step(mean)",
        f"{BATCHES}  seen += len(y)\n print(total / seen, seen / (time.time() - began), seen / 1e6)",
        f"{BATCHES}  if (i + 1) % 4 == 0:\n   optimizer.step()\n   scheduler.step()",
        f"{BATCHES} total = 0\n for x in held_out:\n  total += 1.0\n print(total / len(held_out.dataset))",
        f"{BATCHES}  made += 1\n  writer.add_scalar('loss', loss, made)\n adjust_rate(optimizer, epoch)",
        f"{BATCHES} for _ in optimizer.pause():\n  bad += 1\n  if bad > 3:\n   break",
        IN_A_FUNCTION.format("print(i * 64, size)", "total / len(batches)"),
        f"{STEPS} group['lr'] = get_lr(step)\n if (step + 1) % 4 == 0:\n  optimizer.step()\n  scheduler.step()",
        f"{STEPS} group['lr'] = get_lr(step)\n step += 1\n if step > 9:\n  break",
        f"{STEPS} if step % 5 == 0:\n  print({{'lr': group['lr']}})\n  metrics['lr'] = group['lr']",
        f"{STEPS} for _ in optimizer.pause(5):\n  loss = f()\n  if loss < best['loss']:\n   torch.save(1)",
        "for step in optimizer.steps(9, keep=[average]):\n average.update_parameters(model)",
        f"{STEPS} total_time += dt\n print(total_time / step)\nprint(total_time / 60)",
        "bar = optimizer.steps(9)\nfor step in bar:\n if step: break",
    ],
)
def test_an_ordinary_form_passes(tmp_path, source):
    assert refusal_of(source, tmp_path) == ""
