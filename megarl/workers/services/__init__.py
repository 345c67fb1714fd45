"""Outside services whose answers are trained on. Workers import this, so it runs on a bare Python 3.11."""
