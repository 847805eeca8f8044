"""Seeded tensors of many types, sizes and layouts."""

import math
import random

import torch

TYPES = [torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.int64, torch.int16, torch.uint8, torch.bool]


def laid_out(values, chance):
    """A tensor with these values. Its dimensions are in any order in memory, and may have gaps."""
    if chance.random() < 0.4:
        return values.clone()
    order = chance.sample(range(values.dim()), values.dim())
    steps = [chance.choice([1, 1, 2]) for _ in order]
    memory = values.new_zeros([values.size(at) * step + step - 1 for at, step in zip(order, steps)])
    view = memory[tuple(slice(step - 1, None, step) for step in steps)]
    return view.permute([order.index(at) for at in range(values.dim())]).copy_(values)


def random_state(seed, elements_max, device="cpu", count=12):
    chance = random.Random(seed)
    generator = torch.Generator().manual_seed(seed)
    state = {}
    for number in range(count):
        size = [chance.choice([1, 3, 17]) for _ in range(chance.randrange(3))]
        rest = chance.choice([0, 1, 1000, elements_max // 3, elements_max, elements_max]) // math.prod(size)
        size.insert(chance.randint(0, len(size)), rest)
        values = torch.randint(100, size if number else [], generator=generator)
        state[f"t{number}"] = laid_out(values.to(device, chance.choice(TYPES)), chance)
    return state


def random_targets(state, seed, device="cpu"):
    """Tensors of the same sizes. About half of them have another type."""
    chance = random.Random(f"targets {seed}")
    types = {name: chance.choice([tensor.dtype, chance.choice(TYPES)]) for name, tensor in state.items()}
    return {name: laid_out(torch.ones(tensor.size(), dtype=types[name], device=device), chance) for name, tensor in state.items()}


def model_of(state):
    model = torch.nn.Module()
    for name, tensor in state.items():
        model.register_buffer(name, tensor)
    return model


def differing(loaded, saved):
    """The names of the tensors that do not have the saved values, converted to their type on the CPU."""
    return [name for name in saved if not torch.equal(loaded[name].cpu(), saved[name].cpu().to(loaded[name].dtype))]
