"""Pictures of circles to count, and the reward for a count."""

import math
import random
import re

from PIL import Image, ImageDraw

SIDE = 512
COUNTS = range(1, 9)
COLOURS = ("red", "blue", "green", "orange", "purple", "black")
WORDS = ["zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten"]
NUMBER = re.compile(rf"\d+|\b(?:{'|'.join(WORDS)})\b")


def draw(count: int, rng: random.Random) -> Image.Image:
    """Return a picture of so many circles, of any colour and size, none of which touches another."""
    circles: list[tuple[int, int, int]] = []
    while len(circles) < count:
        radius = rng.randint(24, 48)
        x, y = (rng.randint(radius + 8, SIDE - radius - 8) for _ in "xy")
        if all(math.dist((x, y), (a, b)) > radius + other + 12 for a, b, other in circles):
            circles.append((x, y, radius))
    picture = Image.new("RGB", (SIDE, SIDE), "white")
    for x, y, radius in circles:
        ImageDraw.Draw(picture).circle((x, y), radius, rng.choice(COLOURS))
    return picture


def count_in(response: str) -> int | None:
    """Return a response's first number, in digits or as a word, so that no gain comes from the format."""
    found = NUMBER.search(response.lower())
    return found and (WORDS.index(found[0]) if found[0] in WORDS else int(found[0]))


def reward(response: str, answer: str) -> float:
    return float(count_in(response) == int(answer))
