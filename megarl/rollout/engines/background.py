"""The engines' event loop on a thread."""

from megarl.runtime.background import Background as Background
