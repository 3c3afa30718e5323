//! VRRP timers and gratuitous ARP (GARP) settings.
//!
//! Most settings can be given for one instance, or for all instances in `global_defs`, where the
//! keyword has the prefix `vrrp_`.

use super::keywords::KeywordSet;
use super::lexer::Statement;
use super::value::{self, flag};
use crate::diagnostic::{ParseContext, Spanned};
use crate::syntax::{MAX_DELAY, MAX_GARP_REFRESH, limit_duration};
use hamesh_state::address::Family;
use hamesh_vrrp::timing::{Garp, Timing};
use std::time::Duration;

const MAX_DOWN_TIMER_ADVERTS: u8 = 100;

pub(super) const GLOBAL_KEYWORDS: KeywordSet = KeywordSet(
    "vrrp_garp_master_delay vrrp_garp_master_repeat vrrp_garp_master_refresh \
     vrrp_garp_master_refresh_repeat
     vrrp_garp_lower_prio_delay vrrp_garp_lower_prio_repeat vrrp_garp_interval \
     vrrp_gna_interval vrrp_min_garp
     vrrp_garp_extra_if vrrp_vmac_garp_intvl vrrp_down_timer_adverts vrrp_lower_prio_no_advert
     vrrp_higher_prio_send_advert vrrp_startup_delay vrrp_delay_after_boot",
);

pub(super) const INSTANCE_KEYWORDS: KeywordSet = KeywordSet(
    "garp_master_delay garp_master_repeat garp_master_refresh garp_master_refresh_repeat \
     garp_lower_prio_delay
     garp_lower_prio_repeat garp_extra_if vmac_garp_intvl down_timer_adverts lower_prio_no_advert
     higher_prio_send_advert preempt_delay",
);

/// The timing settings of `global_defs` or of one instance, named after their keywords.
///
/// An instance starts with a copy of the global options.
#[derive(Clone, Default)]
pub(super) struct TimingOptions {
    garp_master_delay: Option<Duration>,
    garp_master_repeat: Option<u8>,
    garp_master_refresh: Option<Duration>,
    garp_lower_prio_delay: Option<Duration>,
    garp_lower_prio_repeat: Option<u8>,
    /// The refresh interval for VIPs that are not on the primary interface.
    garp_extra_if: Option<Duration>,
    /// The IPv6 counterpart of `garp_interval`, for unsolicited neighbour advertisements.
    gna_interval: Duration,
    min_garp: bool,
    /// The settings whose defaults depend on no other keyword.
    timing: Timing,
    preempt_delay: Option<Spanned<Duration>>,
}

impl TimingOptions {
    /// Parses a line with one of [`GLOBAL_KEYWORDS`] or [`INSTANCE_KEYWORDS`].
    pub fn parse_line(&mut self, line: &Statement, cx: &ParseContext) {
        let keyword = line.keyword();
        let timing = &mut self.timing;

        match keyword.trim_prefix("vrrp_") {
            "garp_master_delay" => {
                self.garp_master_delay =
                    whole_seconds(MAX_DELAY, line, cx).or(self.garp_master_delay);
            }
            "garp_master_repeat" => {
                self.garp_master_repeat = repeat_count(line, 1, cx).or(self.garp_master_repeat);
            }
            "garp_master_refresh" => {
                self.garp_master_refresh =
                    whole_seconds(MAX_GARP_REFRESH, line, cx).or(self.garp_master_refresh);
            }
            "garp_master_refresh_repeat" => {
                timing.garp.refresh_repeat = repeat_count(line, 1, cx).unwrap_or(1);
            }
            "garp_lower_prio_delay" => {
                self.garp_lower_prio_delay =
                    whole_seconds(MAX_DELAY, line, cx).or(self.garp_lower_prio_delay);
            }
            "garp_lower_prio_repeat" => {
                self.garp_lower_prio_repeat =
                    repeat_count(line, 0, cx).or(self.garp_lower_prio_repeat);
            }
            "garp_extra_if" | "vmac_garp_intvl" => {
                self.garp_extra_if = extra_interval(line, cx).or(self.garp_extra_if);
            }
            "garp_interval" => timing.garp.interval = delay(line, cx).unwrap_or_default(),
            "gna_interval" => self.gna_interval = delay(line, cx).unwrap_or_default(),
            "min_garp" => self.min_garp = flag(line, cx),
            // keepalived raises 0 to 1.
            "down_timer_adverts" => {
                timing.down_timer_adverts = value::number(line, 0..=MAX_DOWN_TIMER_ADVERTS, cx)
                    .unwrap_or(1)
                    .max(1);
            }
            "lower_prio_no_advert" => timing.lower_prio_no_advert = flag(line, cx),
            "higher_prio_send_advert" => {
                timing.higher_prio_send_advert =
                    value::boolean(line, cx).unwrap_or(timing.higher_prio_send_advert);
            }
            "startup_delay" => timing.startup_delay = delay(line, cx).unwrap_or_default(),
            "delay_after_boot" => timing.delay_after_boot = delay(line, cx).unwrap_or_default(),
            // Only `preempt_delay` remains.
            _ => self.preempt_delay = delay(line, cx).map(|delay| line.spanned(delay)),
        }
    }

    /// Discards `preempt_delay` with a warning. `reason` completes the phrase "has no effect ...".
    pub fn ignore_preempt_delay(&mut self, reason: &str, cx: &ParseContext) {
        if let Some(Spanned { span, .. }) = self.preempt_delay.take() {
            cx.warn(
                &span,
                format!("`preempt_delay` has no effect {reason}, as in keepalived"),
            );
        }
    }

    /// Sets the values that strict mode requires. They also override `global_defs`.
    pub fn enforce_strict(&mut self, cx: &ParseContext) {
        self.ignore_preempt_delay("in strict mode", cx);
        self.garp_lower_prio_repeat = Some(0);
        self.garp_lower_prio_delay = Some(Duration::ZERO);
        self.timing.down_timer_adverts = Timing::default().down_timer_adverts;
        self.timing.lower_prio_no_advert = true;
        self.timing.higher_prio_send_advert = false;
    }

    /// Applies the remaining defaults to an instance's options. `globals` are from `global_defs`.
    pub fn build(self, globals: &Self, family: Family, has_secondary_interface: bool) -> Timing {
        let garp = self.build_garp(globals, family, has_secondary_interface);
        let preempt_delay = self.preempt_delay.map(|delay| delay.value);

        Timing {
            garp,
            preempt_delay: preempt_delay.unwrap_or_default(),
            ..self.timing
        }
    }

    fn build_garp(&self, globals: &Self, family: Family, has_secondary_interface: bool) -> Garp {
        let mut garp = self.timing.garp;
        // `vrrp_min_garp` means a single GARP, without a second burst or refreshes.
        if self.min_garp {
            garp = Garp {
                repeat: 1,
                delay: Duration::ZERO,
                refresh: Duration::ZERO,
                ..garp
            };
        }

        // hamesh refreshes all addresses together, so the shorter of the two intervals applies.
        let mut refresh = self.garp_master_refresh.unwrap_or(garp.refresh);
        if has_secondary_interface
            && let Some(extra) = self.garp_extra_if
            && !extra.is_zero()
            && (refresh.is_zero() || extra < refresh)
        {
            refresh = extra;
        }

        Garp {
            repeat: self.garp_master_repeat.unwrap_or(garp.repeat),
            delay: self.garp_master_delay.unwrap_or(garp.delay),
            refresh,
            // The `lower_prio` settings default to the global `master` settings, even if the
            // instance has its own.
            lower_prio_repeat: self
                .garp_lower_prio_repeat
                .or(globals.garp_master_repeat)
                .unwrap_or(garp.repeat),
            lower_prio_delay: self
                .garp_lower_prio_delay
                .or(globals.garp_master_delay)
                .unwrap_or(garp.delay),
            interval: if family == Family::V6 {
                self.gna_interval
            } else {
                garp.interval
            },
            ..garp
        }
    }
}

/// Parses seconds up to [`MAX_DELAY`].
pub(super) fn delay(line: &Statement, cx: &ParseContext) -> Option<Duration> {
    let delay = value::spanned_seconds(line, cx)?;
    limit_duration(MAX_DELAY, delay, line.keyword(), cx)
}

fn whole_seconds(max: Duration, line: &Statement, cx: &ParseContext) -> Option<Duration> {
    value::number(line, 0..=max.as_secs(), cx).map(Duration::from_secs)
}

/// Parses `garp_extra_if [all] SECONDS`.
///
/// `all` is skipped: it adds the addresses without a virtual MAC, which hamesh always includes.
fn extra_interval(line: &Statement, cx: &ParseContext) -> Option<Duration> {
    let mut line = line.clone();
    line.arguments.retain(|word| word.value != "all");
    value::optional_argument(&line, cx)?;
    whole_seconds(MAX_GARP_REFRESH, &line, cx)
}

/// Parses the number of GARPs in a burst, and clamps it to `min..=255`.
fn repeat_count(line: &Statement, min: u8, cx: &ParseContext) -> Option<u8> {
    let count: u32 = value::number(line, 0..=u32::MAX, cx)?;
    if count > u8::MAX.into() {
        cx.warn(
            line.span(),
            format!("`{}` is reduced to the maximum of 255", line.keyword()),
        );
    }

    Some(u8::try_from(count).unwrap_or(u8::MAX).max(min))
}
