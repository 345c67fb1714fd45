"""From a step's sequences to micro-batches: their plan, their prefix trees and their layout."""
