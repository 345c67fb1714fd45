"""The routes of vLLM's server that a teacher needs, answered with transformers. A model's name is its folder."""

import contextlib
import json
import threading
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer


def answers(folder, most_logprobs, context):
    """Return a function: (route, request) -> (status, reply)."""
    lock = threading.Lock()

    @cache
    def loaded(path, _):
        model = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
        return model.requires_grad_(False), AutoTokenizer.from_pretrained(path)

    def answer(route, request):
        path = Path(folder, request["model"])
        if not path.is_dir():
            return 404, {"message": f"no model {request['model']}"}
        with lock:
            model, tokenizer = loaded(path, (path / "config.json").stat().st_ctime_ns)
            if route != "/v1/completions":
                return 200, {"max_model_len": context, "prompt": tokenizer.decode(request.get("tokens", []))}
            ids, k = request["prompt"], request["prompt_logprobs"]
            if k > most_logprobs:
                return 400, {"message": f"at most {most_logprobs} log-probs"}
            rows = model(torch.tensor([ids])).logits[0].log_softmax(-1)
        listed = [
            {str(i): {"logprob": float(row[i])} for i in (token, *row.topk(k).indices.tolist())}
            for token, row in zip(ids[1:], rows, strict=False)
        ]
        return 200, {"choices": [{"prompt_logprobs": [None, *listed]}]}

    return answer


@contextlib.contextmanager
def teacher(folder=".", most_logprobs=20, context=4096, fails=lambda request: False):
    """Serve the models below a folder on loopback; provide the URL."""
    answer = answers(folder, most_logprobs, context)

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            status, reply = (500, {"message": "down"}) if fails(request) else answer(self.path, request)
            with contextlib.suppress(ConnectionError):  # the run was killed
                self.send_response(status)
                self.end_headers()
                self.wfile.write(json.dumps(reply).encode())

        def log_message(self, *_):
            pass

    server = type("Server", (ThreadingHTTPServer,), {"request_queue_size": 256})(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
    with server:
        try:
            yield f"http://127.0.0.1:{server.server_port}/v1"
        finally:
            server.shutdown()
