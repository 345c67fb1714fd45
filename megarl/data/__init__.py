"""Problems and their prompts: reading, checking and rendering them."""
