#!/usr/bin/env python3
"""Writes sentence embeddings for `eagle-bench vector-sets --file`, as 384 floats each.

usage: embeddings.py COUNT FILE
needs: pip install huggingface_hub numpy onnxruntime 'tokenizers<0.23'

The model is the ONNX export of sentence-transformers/all-MiniLM-L6-v2. The sentences come from the
comments and docstrings of Python's standard library, which needs no download.
"""
import pathlib
import random
import re
import sys
import sysconfig

import numpy
import onnxruntime
from huggingface_hub import hf_hub_download
from tokenizers import Tokenizer

MODEL = "Xenova/all-MiniLM-L6-v2"
BATCH = 64

count, output = int(sys.argv[1]), sys.argv[2]
found = set()
for path in pathlib.Path(sysconfig.get_path("stdlib")).rglob("*.py"):
    text = re.sub(r"[\s#]+", " ", path.read_text(errors="replace"))
    found.update(re.findall(r"\b[A-Z][a-z]*(?:,? [A-Za-z'-]+){4,24}", text))
sentences = sorted(random.Random(1).sample(sorted(found), count), key=len)

tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json"))
tokenizer.enable_padding()
options = onnxruntime.SessionOptions()
options.intra_op_num_threads = 1
session = onnxruntime.InferenceSession(hf_hub_download(MODEL, "onnx/model.onnx"), options)
batches = []
for first in range(0, count, BATCH):
    encoded = tokenizer.encode_batch(sentences[first : first + BATCH])
    ids = numpy.array([each.ids for each in encoded])
    mask = numpy.array([each.attention_mask for each in encoded])
    inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": ids * 0}
    sums = (session.run(None, inputs)[0] * mask[:, :, None]).sum(axis=1)
    batches.append(sums / numpy.linalg.norm(sums, axis=1, keepdims=True))
numpy.random.default_rng(1).permutation(numpy.concatenate(batches)).astype("<f4").tofile(output)
