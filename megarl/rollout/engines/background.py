"""The engines' event loop on a thread."""

from megarl.workers.background import Background as Background
