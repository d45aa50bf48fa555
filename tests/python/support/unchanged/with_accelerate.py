"""Trains in a loop of its own around accelerate, and tests the model that it has saved."""

import counting_task as task
import datasets
import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader
from tqdm import tqdm
from transformers import LlamaForCausalLM, get_scheduler

options = task.options()
epochs, max_steps, by_epoch = options.get("epochs", task.EPOCHS), options.get("max_steps"), options.get("by_epoch")
accelerator = Accelerator(cpu=options.get("cpu", True), gradient_accumulation_steps=options.get("accumulated", 1))
task.select_fsdp2(accelerator)
if options.get("fp16"):  # accelerate makes a scaler only for a GPU. This one overflows in the first steps.
    accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127)
rows, streams = task.make_rows(), options.get("stream", False)
rows = datasets.Dataset.from_list(rows).to_iterable_dataset().with_format("torch") if streams else rows
rows = rows[accelerator.process_index :: accelerator.num_processes] if options.get("by_rank") else rows
model, loader = task.make_model(), DataLoader(rows, task.BATCH, shuffle=not streams)
optimizer = torch.optim.AdamW(model.parameters(), task.RATE)
if by_epoch:
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
else:
    total = max_steps or epochs * len(loader) // accelerator.gradient_accumulation_steps
    scheduler = get_scheduler("linear", optimizer, 5, total)
prepared = accelerator.prepare(model, optimizer, loader, DataLoader(task.HELD_OUT, 64), scheduler)
model, optimizer, loader, held_out, scheduler = prepared

steps = 0
for epoch in range(epochs):
    model.train()
    for batch in tqdm(loader, disable=True):
        task.note(batch, optimizer)
        with accelerator.accumulate(model):
            accelerator.backward(loss := model(**batch).loss)
            optimizer.step()
            if not by_epoch:
                scheduler.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            steps += 1
        if max_steps is not None and steps >= max_steps:
            break
    if by_epoch:
        scheduler.step()
    model.eval()
    for batch in held_out:
        with torch.no_grad():
            print(epoch, loss.item(), accelerator.gather_for_metrics(model(**batch).loss))
    accelerator.save_state("state")
    if options.get("stops") == task.NAME or steps == max_steps:
        break

weights, saves = accelerator.get_state_dict(model), accelerator.is_main_process
accelerator.unwrap_model(model).save_pretrained("tuned", is_main_process=saves, state_dict=weights)
accelerator.wait_for_everyone()
accelerator.end_training()
task.write_result(LlamaForCausalLM.from_pretrained("tuned"))
