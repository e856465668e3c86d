//! Variable-length integers: 7 bits per byte, lowest first, with the top bit set if more follow.

/// Appends a number.
#[inline]
pub(crate) fn write(out: &mut impl Extend<u8>, mut number: u64) {
    while number >= 0x80 {
        out.extend([number as u8 | 0x80]);
        number >>= 7;
    }
    out.extend([number as u8]);
}

/// Takes a number from the front of `bytes`. It is 0 if there are none.
#[inline]
pub(crate) fn read(bytes: &mut &[u8]) -> u64 {
    let (mut number, mut shift) = (0, 0_u32);
    while let [byte, rest @ ..] = *bytes {
        *bytes = rest;
        number |= u64::from(byte & 0x7f).wrapping_shl(shift);
        if *byte < 0x80 {
            break;
        }
        shift += 7;
    }
    number
}

/// The sorted numbers whose differences are encoded in `bytes`.
#[inline]
pub(super) fn read_sorted(mut bytes: &[u8]) -> impl Iterator<Item = u32> + Clone {
    let mut number = 0;
    std::iter::from_fn(move || {
        (!bytes.is_empty()).then(|| {
            number += read(&mut bytes) as u32;
            number
        })
    })
}

/// Appends sorted numbers as differences.
pub(super) fn write_sorted(out: &mut Vec<u8>, numbers: impl Iterator<Item = u32>) {
    let mut previous = 0;
    for number in numbers {
        write(out, u64::from(number - std::mem::replace(&mut previous, number)));
    }
}
