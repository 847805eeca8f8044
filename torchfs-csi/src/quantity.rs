//! Sizes as Kubernetes writes them, such as `10Gi`, `1.5G` and `2e9`.

/// Returns the bytes, rounded up.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    bytes(text).ok_or_else(|| format!("{text:?} is not a size like 512Mi or 10Gi"))
}

fn bytes(text: &str) -> Option<u64> {
    let (number, suffix) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let power = |units: [&str; 6]| units.iter().zip(1..).find(|(unit, _)| **unit == suffix).map(|(_, power)| power);
    let (binary, decimal) = (power(["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]), power(["k", "M", "G", "T", "P", "E"]));
    let (factor, divisor): (u128, u128) = match (suffix, binary, decimal) {
        (_, Some(power), _) => (1024u128.pow(power), 1),
        (_, _, Some(power)) => (1000u128.pow(power), 1),
        ("", ..) => (1, 1),
        // The API server writes 0.1Gi as 107374182400m.
        ("m", ..) => (1, 1000),
        _ => (10u128.checked_pow(suffix.strip_prefix(['e', 'E'])?.parse().ok()?)?, 1),
    };
    let divisor = 10u128.checked_pow(fraction.len().try_into().ok()?)?.checked_mul(divisor)?;
    digits.checked_mul(factor)?.div_ceil(divisor).try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_mean_what_they_mean_to_kubernetes() {
        let sizes = [("7", 7), ("1Ki", 1024), ("1.5G", 1_500_000_000), ("2e3", 2000), ("1500m", 2), ("1Ei", 1 << 60)];
        for (text, expected) in sizes {
            assert_eq!(parse_bytes(text), Ok(expected), "{text}");
        }
        for text in ["", ".", "Gi", "-1", "1GB", "1 Gi", "1.2.3", "16Ei", "1e99", "10%"] {
            assert!(parse_bytes(text).is_err(), "{text}");
        }
    }
}
