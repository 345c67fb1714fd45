"""The extension of vLLM's workers, with one more call: it plants NaN in what gives a drafter its keys and values."""

from megarl.rollout.weight_sync import vllm_worker


class Extension(vllm_worker.Extension):
    def sync_damage_drafter(self):
        model = self.get_draft_model().model
        fused = getattr(model, "_fused_kv_weight", None)  # EAGLE-3 has none
        (model.fc.weight.data if fused is None else fused).fill_(float("nan"))
