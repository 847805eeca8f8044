//! Multiplies slices in GF(2^8) with the vector instructions that this x86-64 CPU has.
//!
//! A product is the sum of the products of a byte's two halves. Each half has 16 values, so one shuffle looks up a whole
//! vector of them.
//!
//! Safety: a function with `target_feature` is called only after the CPU has reported that feature. Vectors and
//! byte arrays of the same size are converted by value, and every bit pattern is valid for both.

#![expect(unsafe_code, reason = "instructions that are chosen at run time; the proof is above")]

use reed_solomon_erasure::galois_8::mul as product;
use std::arch::x86_64::{
    __m128i, __m256i, _mm_and_si128, _mm_set1_epi8, _mm_shuffle_epi8, _mm_srli_epi64, _mm_xor_si128, _mm256_and_si256,
    _mm256_broadcastsi128_si256, _mm256_set1_epi8, _mm256_shuffle_epi8, _mm256_srli_epi64, _mm256_xor_si256,
};
use std::mem::transmute;
use std::sync::LazyLock;

/// For each factor, its products with the low halves of bytes and with the high halves.
static HALVES: LazyLock<[[__m128i; 2]; 256]> = LazyLock::new(|| {
    let table = |factor: usize, shift| narrow(std::array::from_fn(|half| product(factor as u8, (half as u8) << shift)));
    std::array::from_fn(|factor| [table(factor, 0), table(factor, 4)])
});

/// Stores the products of `factor` and `input` in `output`, or adds them to it. Returns the number of bytes done: all
/// whole vectors, or none on a CPU without SSSE3.
pub(super) fn multiply_vectors<const ADD: bool>(factor: u8, input: &[u8], output: &mut [u8]) -> usize {
    if is_x86_feature_detected!("avx2") {
        // SAFETY: the CPU has AVX2.
        unsafe { with_avx2::<ADD>(factor, input, output) }
    } else if is_x86_feature_detected!("ssse3") {
        // SAFETY: the CPU has SSSE3.
        unsafe { with_ssse3::<ADD>(factor, input, output) }
    } else {
        0
    }
}

#[target_feature(enable = "avx2")]
fn with_avx2<const ADD: bool>(factor: u8, input: &[u8], output: &mut [u8]) -> usize {
    let vectors = input.as_chunks().0.iter().zip(output.as_chunks_mut().0);
    let done = vectors.len() * size_of::<__m256i>();
    if ADD && factor == 1 {
        for (input, output) in vectors {
            *output = wide_bytes(_mm256_xor_si256(wide(*input), wide(*output)));
        }
        return done;
    }
    let [low, high] = HALVES[usize::from(factor)];
    let (low, high, half) = (_mm256_broadcastsi128_si256(low), _mm256_broadcastsi128_si256(high), _mm256_set1_epi8(15));
    for (input, output) in vectors {
        let input = wide(*input);
        let low = _mm256_shuffle_epi8(low, _mm256_and_si256(input, half));
        let high = _mm256_shuffle_epi8(high, _mm256_and_si256(_mm256_srli_epi64::<4>(input), half));
        let product = _mm256_xor_si256(low, high);
        *output = wide_bytes(if ADD { _mm256_xor_si256(product, wide(*output)) } else { product });
    }
    done
}

#[target_feature(enable = "ssse3")]
fn with_ssse3<const ADD: bool>(factor: u8, input: &[u8], output: &mut [u8]) -> usize {
    if ADD && factor == 1 {
        // The compiler makes the same instructions of the caller's loop.
        return 0;
    }
    let vectors = input.as_chunks().0.iter().zip(output.as_chunks_mut().0);
    let done = vectors.len() * size_of::<__m128i>();
    let ([low, high], half) = (HALVES[usize::from(factor)], _mm_set1_epi8(15));
    for (input, output) in vectors {
        let input = narrow(*input);
        let low = _mm_shuffle_epi8(low, _mm_and_si128(input, half));
        let high = _mm_shuffle_epi8(high, _mm_and_si128(_mm_srli_epi64::<4>(input), half));
        let product = _mm_xor_si128(low, high);
        *output = narrow_bytes(if ADD { _mm_xor_si128(product, narrow(*output)) } else { product });
    }
    done
}

#[inline(always)]
fn wide(bytes: [u8; 32]) -> __m256i {
    // SAFETY: see the top of the file.
    unsafe { transmute(bytes) }
}

#[inline(always)]
fn wide_bytes(vector: __m256i) -> [u8; 32] {
    // SAFETY: see the top of the file.
    unsafe { transmute(vector) }
}

#[inline(always)]
fn narrow(bytes: [u8; 16]) -> __m128i {
    // SAFETY: see the top of the file.
    unsafe { transmute(bytes) }
}

#[inline(always)]
fn narrow_bytes(vector: __m128i) -> [u8; 16] {
    // SAFETY: see the top of the file.
    unsafe { transmute(vector) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_instruction_sets_give_the_products_of_the_table() {
        type Multiplication = unsafe fn(u8, &[u8], &mut [u8]) -> usize;
        let sets: [(bool, Multiplication, Multiplication); 2] = [
            (is_x86_feature_detected!("avx2"), with_avx2::<false>, with_avx2::<true>),
            (is_x86_feature_detected!("ssse3"), with_ssse3::<false>, with_ssse3::<true>),
        ];
        let input: Vec<u8> = (0..=255).chain(0..7).collect();
        for (_, store, add) in sets.into_iter().filter(|(is_present, ..)| *is_present) {
            for factor in 2..=255 {
                let (mut stored, mut added) = (vec![0x5a; input.len()], vec![0x5a; input.len()]);
                // SAFETY: the CPU has the instructions.
                let done = unsafe { [store(factor, &input, &mut stored), add(factor, &input, &mut added)] };
                assert_eq!((done, &stored[256..], &added[256..]), ([256; 2], &[0x5a; 7][..], &[0x5a; 7][..]));
                for at in 0..256 {
                    let expected = product(factor, input[at]);
                    assert_eq!((stored[at], added[at]), (expected, expected ^ 0x5a), "{factor} times {at}");
                }
            }
        }
    }
}
