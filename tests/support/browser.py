"""The command that starts a headless Chromium, which contacts no other machine."""

import shutil

CHROMIUM = [
    shutil.which("chromium"),
    "--headless=new",
    "--no-sandbox",
    "--disable-gpu",
    "--enable-logging=stderr",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND",
]
