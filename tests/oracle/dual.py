"""Python's own numbers with derivatives, so that a loss is written token by token as it is defined."""

import math


class Dual:
    """A number with its partial derivatives by variable: forward differentiation, exact but for rounding."""

    def __init__(self, value: float, slopes: dict | None = None):
        self.value, self.slopes = float(value), slopes or {}

    def __add__(self, other):
        other = lift(other)
        return chain(self.value + other.value, (self, 1.0), (other, 1.0))

    def __mul__(self, other):
        other = lift(other)
        return chain(self.value * other.value, (self, other.value), (other, self.value))

    def __neg__(self):
        return self * -1.0

    def __sub__(self, other):
        return self + -lift(other)

    def __rsub__(self, other):
        return -self + other

    def __truediv__(self, number: float):
        return self * (1 / number)

    def __lt__(self, other):
        return self.value < lift(other).value

    def __gt__(self, other):
        return self.value > lift(other).value

    __radd__, __rmul__ = __add__, __mul__


def lift(x: Dual | float) -> Dual:
    return x if isinstance(x, Dual) else Dual(x)


def chain(value: float, *inputs: tuple[Dual, float]) -> Dual:
    """A function's result, given its value and, of each input, the derivative with respect to it."""
    slopes: dict = {}
    for x, slope in inputs:
        for name, own in x.slopes.items():
            slopes[name] = slopes.get(name, 0.0) + slope * own
    return Dual(value, slopes)


def stop_gradient(x) -> float:
    return lift(x).value


def exp(x) -> Dual:
    value = math.exp(lift(x).value)
    return chain(value, (lift(x), value))


def sigmoid(x) -> Dual:
    v = lift(x).value
    value = 1 / (1 + math.exp(-v)) if v > 0 else math.exp(v) / (1 + math.exp(v))
    return chain(value, (lift(x), value * (1 - value)))


def log_sigmoid(x) -> Dual:
    v = lift(x).value
    return chain(min(v, 0.0) - math.log1p(math.exp(-abs(v))), (lift(x), stop_gradient(sigmoid(-v))))


def size(x) -> Dual:
    """|x|, without a slope at 0."""
    return x * float((x > 0) - (x < 0))


def clip(x, low: float, high: float):
    return max(min(x, high), low)
