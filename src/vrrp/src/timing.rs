//! Delays and announcement settings of a virtual router. The names follow keepalived's options.

use std::time::Duration;

/// The timing options other than the advertisement interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The number of missed advertisements after which the MASTER is considered down: 1 to 100, and
    /// the same on all routers. RFC 9568 section 6.1 uses 3.
    pub down_timer_adverts: u8,
    /// Delays the election after the daemon starts, by up to 1000 s. This gives a switch port time
    /// to start forwarding; until then, the LAN appears to have no MASTER.
    pub startup_delay: Duration,
    /// Delays the election until the system uptime reaches this value, up to 1000 s.
    pub delay_after_boot: Duration,
    /// Delays preemption, counted from the first advertisement with a lower priority. Up to 1000 s.
    pub preempt_delay: Duration,
    /// Whether a MASTER sends one more advertisement before it yields to a higher priority. The other
    /// router may have been MASTER all along, and announces the VIPs only in response.
    pub higher_prio_send_advert: bool,
    /// Suppresses the advertisement that a MASTER sends in response to a lower priority.
    /// Announcements are still sent.
    pub lower_prio_no_advert: bool,
    /// Gratuitous ARP, and unsolicited neighbour advertisements.
    pub garp: Garp,
}

/// When to send bursts of announcements. A burst consists of rounds, and each round announces every
/// VIP once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Garp {
    /// The rounds per burst after entering MASTER.
    pub repeat: u8,
    /// The delay of the second burst after entering MASTER. Zero disables it.
    pub delay: Duration,
    /// The period of refresh bursts, which limits the lifetime of a wrong cache entry. Zero
    /// disables them.
    pub refresh: Duration,
    /// The rounds per refresh burst.
    pub refresh_repeat: u8,
    /// The rounds per burst after receiving a lower priority. Zero disables these bursts.
    pub lower_prio_repeat: u8,
    /// The delay of the second burst after receiving a lower priority. Zero disables it.
    pub lower_prio_delay: Duration,
    /// The minimum gap between announcements on an interface, for switches that rate-limit ARP.
    pub interval: Duration,
}

impl Default for Timing {
    /// keepalived's defaults, except for `higher_prio_send_advert`.
    fn default() -> Self {
        Self {
            down_timer_adverts: 3,
            startup_delay: Duration::ZERO,
            delay_after_boot: Duration::ZERO,
            preempt_delay: Duration::ZERO,
            higher_prio_send_advert: true,
            lower_prio_no_advert: false,
            garp: Garp::default(),
        }
    }
}

impl Default for Garp {
    /// keepalived's defaults, except that refresh is enabled, so that client caches recover after a
    /// partition.
    fn default() -> Self {
        let delay = Duration::from_secs(5);
        Self {
            repeat: 5,
            delay,
            refresh: Duration::from_mins(1),
            refresh_repeat: 1,
            lower_prio_repeat: 5,
            lower_prio_delay: delay,
            interval: Duration::ZERO,
        }
    }
}
