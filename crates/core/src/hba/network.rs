//! Ranges of IP addresses. An IPv4-mapped IPv6 address is treated as its IPv4 address.

use core::net::{IpAddr, Ipv6Addr};

/// The addresses of one family that share a prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Network {
    is_ipv4: bool,
    first: u128,
    last: u128,
}

impl Network {
    /// Ignores the bits after the prefix, as PostgreSQL does. Returns `None` if the prefix is too long.
    pub(super) fn with_prefix(address: IpAddr, prefix_bits: u32) -> Option<Self> {
        let width: u32 = if address.is_ipv4() { 32 } else { 128 };
        let host_bits = width.checked_sub(prefix_bits)?;
        let hosts = u128::MAX.checked_shr(128 - host_bits).unwrap_or(0);
        Some(Self {
            is_ipv4: address.to_canonical().is_ipv4() && host_bits <= 32,
            first: bits(address) & !hosts,
            last: bits(address) | hosts,
        })
    }

    /// Returns `None` if the mask is of another family or is not contiguous.
    pub(super) fn with_mask(address: IpAddr, mask: IpAddr) -> Option<Self> {
        let aligned = bits(mask) << if mask.is_ipv4() { 96 } else { 0 };
        let is_valid =
            address.is_ipv4() == mask.is_ipv4() && aligned.leading_ones() == aligned.count_ones();
        Self::with_prefix(address, aligned.leading_ones()).filter(|_| is_valid)
    }

    pub(super) fn contains(self, address: IpAddr) -> bool {
        self.is_ipv4 == address.to_canonical().is_ipv4()
            && (self.first..=self.last).contains(&bits(address))
    }

    /// The first address of the range, and the first address after it.
    pub(super) fn boundaries(self) -> [IpAddr; 2] {
        [self.first, self.last.wrapping_add(1)].map(|bits| Ipv6Addr::from(bits).to_canonical())
    }
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().into(),
        IpAddr::V6(address) => address.into(),
    }
}
