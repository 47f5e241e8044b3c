"""Trains a small convolutional net on handwritten digits, together with other machines. It needs scikit-learn.

    python convnet.py                     # hosts the run, and prints its invitation link
    python convnet.py LINK --home second  # each further peer
"""

import argparse
import logging

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn

import llm_node

BATCH_SIZE = 32


def new_model():
    def block(inputs, outputs, stride):
        return nn.Sequential(nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU())

    return nn.Sequential(block(1, 16, 1), block(16, 32, 2), block(32, 64, 2), nn.Flatten(), nn.Linear(256, 10))


def digits():
    """The images and labels for training, and the held-out ones."""
    data = load_digits()
    images = torch.tensor(data.images, dtype=torch.float32).unsqueeze(1) / 16
    labels = torch.tensor(data.target)
    return (images[256:], labels[256:]), (images[:256], labels[:256])


def train(model, link, home):
    (images, labels), (heldout_images, heldout_labels) = digits()
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)

    def heldout_loss():
        return F.cross_entropy(model(heldout_images), heldout_labels)

    with llm_node.Swarm(link, model, optimizer, loss=heldout_loss, home=home) as swarm:
        torch.manual_seed(swarm.seed)  # each peer must draw other batches
        while True:  # the block ends when the run ends
            batch = torch.randint(len(images), (BATCH_SIZE,))
            loss = F.cross_entropy(model(images[batch]), labels[batch])
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            swarm.step(samples=BATCH_SIZE, loss=loss)

    model.eval()
    print(f"held-out loss: {heldout_loss().item():.4f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("link", nargs="?", help="join the run of this invitation link; without it, host the run")
    parser.add_argument("--home", help="each script on one machine needs its own folder")
    parser.add_argument("--save", default="convnet.pt", help="file for the final weights")
    args = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(message)s")

    model = new_model()
    host = llm_node.Host("digits", unit="images", settings={"sync.planned_round_s": 5, "sync.total_s": 120})
    train(model, args.link or host, args.home)
    torch.save(model.state_dict(), args.save)
