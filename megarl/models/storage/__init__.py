"""Models on disk and on the hub: finding, reading, dequantizing and exporting them."""
