from torchfs._old_names import forward

forward(globals())
