"""The emulated GPU has the rules of a real GPU. Otherwise the other tests would prove nothing."""

import pytest
import torch
from torch import Tensor
from torch.nn import functional as F

from model.hardware import devices
from tests.gpu.emulated.meter import Activity
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.scenarios import in_own_process, on

pytestmark = pytest.mark.net

MIB = 1 << 20


def int8_matrix(*shape: int) -> Tensor:
    return torch.randint(-128, 128, shape, dtype=torch.int8)


@on(GpuSpec())
@in_own_process
def test_a_gpu_refuses_mixed_devices_and_has_autocast(gpu: Gpu) -> None:
    x = torch.arange(4.0, device=gpu.device).requires_grad_()
    torch.autograd.backward((x * x)[x > 1].sum())
    assert x.grad is not None
    assert x.grad.tolist() == [0, 0, 4, 6]
    with pytest.raises(RuntimeError, match="same device"):
        x + torch.ones(4)
    with pytest.raises(TypeError, match="numpy"):
        x.detach().numpy()
    with torch.autocast(gpu.kind, torch.float16):
        assert (x[None] @ x[:, None]).dtype == torch.float16
        assert x.half().softmax(0).dtype == torch.float32


@on(GpuSpec())
@in_own_process
def test_norm_and_attention_have_the_gradients_of_the_cpu(gpu: Gpu) -> None:
    def gradients(x: Tensor, weight: Tensor) -> list[Tensor]:
        heads = F.rms_norm(x, [8], weight)
        loss = (
            F.scaled_dot_product_attention(heads, heads[:, :1], x[:, :1], is_causal=True, enable_gqa=True)
            .square()
            .sum()
        )
        return [gradient.cpu() for gradient in torch.autograd.grad(loss, [x, weight])]

    torch.manual_seed(0)
    inputs = [torch.randn(shape, requires_grad=True) for shape in ((2, 2, 4, 8), (8,))]
    found = gradients(*(tensor.to(gpu.device) for tensor in inputs))
    torch.testing.assert_close(found, gradients(*inputs), rtol=1e-3, atol=1e-3)
    assert devices.has_fused_attention(gpu.device, torch.float16) or gpu.is_real


@on(GpuSpec(), GpuSpec(wrong_in="int8"), real=False)
@in_own_process
def test_int8_products_are_exact_and_need_the_shapes_of_cuda(gpu: Gpu) -> None:
    left = int8_matrix(17, 2048)
    right = int8_matrix(2048, 8)
    found = torch._int_mm(left.to(gpu.device), right.to(gpu.device))
    assert torch.equal(found.cpu(), left.int() @ right.int()) == (gpu.spec.wrong_in is None)
    for rows, inner, columns in ((16, 8, 8), (17, 9, 8), (17, 8, 9)):
        with pytest.raises(RuntimeError, match="needs to be greater than"):
            torch._int_mm(int8_matrix(rows, inner).to(gpu.device), int8_matrix(inner, columns).to(gpu.device))


@on(
    GpuSpec(
        has_bf16=False, has_float64=False, has_fused_attention=False, wrong_in="fp16", others=(GpuSpec(name="Other"),)
    )
)
@in_own_process
def test_a_gpu_reports_and_refuses_what_it_lacks(gpu: Gpu) -> None:
    assert [devices.gpu_model(device) for device in devices.all_gpus()] == ["Emulated", "Other"]
    assert [devices.has_bf16(device) for device in devices.all_gpus()] == [False, True]
    assert not devices.has_fused_attention(gpu.device, torch.float16)
    x = torch.randn(1, 2, 8, 8)
    heads = x.to(gpu.device)
    attended = F.scaled_dot_product_attention(heads, heads, heads, is_causal=True)
    torch.testing.assert_close(attended.cpu(), F.scaled_dot_product_attention(x, x, x, is_causal=True))
    assert not torch.allclose((heads.half() @ heads.half()).float().cpu(), x @ x, atol=0.5)
    with pytest.raises(RuntimeError, match="bfloat16"):
        heads.bfloat16() @ heads.bfloat16()
    with pytest.raises(TypeError, match="float64"):
        heads.double()


@on(GpuSpec(memory_bytes=8 * MIB), real=False)
@in_own_process
def test_memory_is_cached_limited_and_shared_with_another_program(gpu: Gpu) -> None:
    def allocate(size_bytes: int) -> None:
        torch.empty(size_bytes, dtype=torch.uint8, device=gpu.device)

    allocate(6 * MIB)
    assert torch.accelerator.get_memory_info() == (2 * MIB, 8 * MIB)
    assert (torch.accelerator.memory_allocated(), torch.accelerator.max_memory_allocated()) == (0, 6 * MIB)
    devices.empty_cache(gpu.device)
    gpu.meter.foreign_bytes = 3 * MIB
    with pytest.raises(torch.OutOfMemoryError):
        allocate(6 * MIB)
    allocate(5 * MIB)
    torch.get_device_module(gpu.device).set_per_process_memory_fraction(0.5)
    with pytest.raises(torch.OutOfMemoryError):
        allocate(5 * MIB)


@pytest.mark.very_slow
@on(GpuSpec(), GpuSpec(has_values=False), real=False)
@in_own_process
def test_fused_operations_are_single_launches(gpu: Gpu) -> None:
    from bitsandbytes import functional as bnb  # takes seconds to load

    x = torch.randn(64, 64, device=gpu.device)
    weights = [x.clone(), x.clone()]
    states = [[torch.ones_like(parameter) for parameter in weights] for _ in range(3)]
    steps = [torch.ones((), device=gpu.device) for _ in weights]
    seen: list[Activity] = []
    gpu.recorder.observers.append(seen.append)
    torch._foreach_mul_(weights, 2.0)
    settings = {"lr": 0.1, "beta1": 0.9, "beta2": 0.9, "weight_decay": 0.0, "eps": 1e-8}
    torch.ops.aten._fused_adamw_(weights, *states, [], steps, **settings, amsgrad=False, maximize=False)
    restored = [bnb.dequantize_blockwise(*bnb.quantize_blockwise(x)), bnb.dequantize_4bit(*bnb.quantize_4bit(x))]
    for_the_table_of_values = ("copy_", "abs", "max", "div_")
    assert [
        operation.name
        for operation in seen
        if operation.kind == "launch" and operation.name not in for_the_table_of_values
    ] == [
        "_foreach_mul_",
        "_fused_adamw_",
        "quantize_blockwise",
        "dequantize_blockwise",
        "quantize_4bit",
        "dequantize_4bit",
    ]
    num_syncs = gpu.meter.num_syncs
    errors = [float((tensor - x).abs().mean()) for tensor in restored]
    assert gpu.meter.num_syncs == num_syncs + 2
    assert max(errors) < 0.2 if gpu.spec.has_values else errors == [1, 1]
