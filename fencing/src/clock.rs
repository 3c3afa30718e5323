//! Time for leases.
//!
//! `std::time::Instant` is unsuitable, because NTP can slow it by 10 % and it stops during suspend.
//! A [`LeaseInstant`] combines two clocks that NTP does not adjust: `CLOCK_MONOTONIC_RAW`, and the
//! same clock plus the time in suspend.
//!
//! A holder stops serving as soon as **either** clock reaches its deadline. A voter counts time
//! only as far as **both** have advanced. Safety therefore only needs the raw clock to stay within
//! [`MAX_DRIFT_PPM`] while the machine runs.

mod instant;
mod system;

pub use instant::{LeaseInstant, MAX_CLOSE_DELAY, MAX_DRIFT_PPM, promise_duration};
