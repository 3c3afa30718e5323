//! Random bytes from the kernel's generator.

use ring::rand::{SecureRandom, SystemRandom};
use std::io;

/// Returns `N` cryptographically secure random bytes.
pub fn bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| io::Error::other("the kernel's random number generator failed"))?;

    Ok(bytes)
}
