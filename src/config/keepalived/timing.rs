//! VRRP timers and gratuitous ARP (GARP) settings. Most `global_defs` keywords are instance keywords after `vrrp_`.

use super::keywords::KeywordSet;
use super::lexer::Statement;
use super::value::{self, flag};
use crate::config::diagnostic::{ParseContext, Span};
use crate::config::syntax::{MAX_DELAY, MAX_GARP_REFRESH, limit_duration};
use crate::vrrp::timing::{Garp, Timing};
use hamesh_raft::command::Family;
use std::time::Duration;

pub(super) const GLOBAL_KEYWORDS: KeywordSet = KeywordSet(
    "vrrp_garp_master_delay vrrp_garp_master_repeat vrrp_garp_master_refresh vrrp_garp_master_refresh_repeat
     vrrp_garp_lower_prio_delay vrrp_garp_lower_prio_repeat vrrp_garp_interval vrrp_gna_interval vrrp_min_garp
     vrrp_garp_extra_if vrrp_vmac_garp_intvl vrrp_down_timer_adverts vrrp_lower_prio_no_advert
     vrrp_higher_prio_send_advert vrrp_startup_delay vrrp_delay_after_boot",
);

pub(super) const INSTANCE_KEYWORDS: KeywordSet = KeywordSet(
    "garp_master_delay garp_master_repeat garp_master_refresh garp_master_refresh_repeat garp_lower_prio_delay
     garp_lower_prio_repeat garp_extra_if vmac_garp_intvl down_timer_adverts lower_prio_no_advert
     higher_prio_send_advert preempt_delay",
);

/// The timing keywords of `global_defs` or of one instance, before defaults are applied.
#[derive(Clone, Default)]
pub(super) struct TimingOptions {
    garp_master_delay: Option<Duration>,
    garp_master_repeat: Option<u8>,
    garp_master_refresh: Option<Duration>,
    garp_master_refresh_repeat: Option<u8>,
    garp_lower_prio_delay: Option<Duration>,
    garp_lower_prio_repeat: Option<u8>,
    garp_extra_if: Option<Duration>,
    garp_interval: Option<Duration>,
    gna_interval: Option<Duration>,
    min_garp: bool,
    down_timer_adverts: Option<u8>,
    lower_prio_no_advert: Option<bool>,
    higher_prio_send_advert: Option<bool>,
    startup_delay: Option<Duration>,
    delay_after_boot: Option<Duration>,
    preempt_delay: Option<(Duration, Span)>,
}

impl TimingOptions {
    /// Parses a line with one of [`GLOBAL_KEYWORDS`] or [`INSTANCE_KEYWORDS`].
    pub fn parse_line(&mut self, line: &Statement, cx: &ParseContext) {
        let keyword = line.keyword();
        match keyword.strip_prefix("vrrp_").unwrap_or(keyword) {
            "garp_master_delay" => self.garp_master_delay = delay(line, cx),
            "garp_master_repeat" => self.garp_master_repeat = repeat_count(line, 1, cx),
            "garp_master_refresh" => self.garp_master_refresh = limited_delay(MAX_GARP_REFRESH, line, cx),
            "garp_master_refresh_repeat" => self.garp_master_refresh_repeat = repeat_count(line, 1, cx),
            "garp_lower_prio_delay" => self.garp_lower_prio_delay = delay(line, cx),
            "garp_lower_prio_repeat" => self.garp_lower_prio_repeat = repeat_count(line, 0, cx),
            "garp_extra_if" | "vmac_garp_intvl" => self.garp_extra_if = extra_interval(line, cx),
            "garp_interval" => self.garp_interval = delay(line, cx),
            "gna_interval" => self.gna_interval = delay(line, cx),
            "min_garp" => self.min_garp = flag(line, cx),
            // keepalived raises 0 to 1.
            "down_timer_adverts" => {
                self.down_timer_adverts = value::number(line, 0..=100, cx).map(|count| count.max(1));
            }
            "lower_prio_no_advert" => self.lower_prio_no_advert = Some(flag(line, cx)),
            "higher_prio_send_advert" => self.higher_prio_send_advert = Some(flag(line, cx)),
            "startup_delay" => self.startup_delay = delay(line, cx),
            "delay_after_boot" => self.delay_after_boot = delay(line, cx),
            _ => self.preempt_delay = delay(line, cx).map(|delay| (delay, line.span().clone())),
        }
    }

    /// Discards `preempt_delay` with a warning. `reason` completes the phrase "has no effect ...".
    pub fn ignore_preempt_delay(&mut self, reason: &str, cx: &ParseContext) {
        if let Some((_, span)) = self.preempt_delay.take() {
            cx.warn(&span, format!("`preempt_delay` has no effect {reason}, as in keepalived"));
        }
    }

    /// Sets the values that strict mode requires. They also override `global_defs`.
    pub fn enforce_strict(&mut self, cx: &ParseContext) {
        self.ignore_preempt_delay("in strict mode", cx);
        self.garp_lower_prio_repeat = Some(0);
        self.garp_lower_prio_delay = Some(Duration::ZERO);
        self.down_timer_adverts = Some(Timing::default().down_timer_adverts);
        self.lower_prio_no_advert = Some(true);
        self.higher_prio_send_advert = Some(false);
    }

    /// Combines an instance's options with `globals` and the defaults.
    pub fn build(self, globals: &Self, family: Family, has_secondary_interface: bool) -> Timing {
        let default = Timing::default();
        // `vrrp_min_garp` means a single GARP, without a second burst or refreshes.
        let Garp { repeat, delay, refresh, .. } = if globals.min_garp {
            Garp { repeat: 1, delay: Duration::ZERO, refresh: Duration::ZERO, ..default.garp }
        } else {
            default.garp
        };
        // The `lower_prio` settings default to the global `master` settings, not to those of the instance.
        let global_repeat = globals.garp_master_repeat.unwrap_or(repeat);
        let global_delay = globals.garp_master_delay.unwrap_or(delay);
        let refresh = self.garp_master_refresh.or(globals.garp_master_refresh).unwrap_or(refresh);
        // hamesh refreshes all addresses together, so the shorter of the two intervals applies.
        let extra =
            self.garp_extra_if.or(globals.garp_extra_if).filter(|extra| has_secondary_interface && !extra.is_zero());
        let refresh = extra.filter(|extra| refresh.is_zero() || *extra < refresh).unwrap_or(refresh);
        let interval = match family {
            Family::V4 => globals.garp_interval,
            Family::V6 => globals.gna_interval,
        };
        Timing {
            down_timer_adverts: self
                .down_timer_adverts
                .or(globals.down_timer_adverts)
                .unwrap_or(default.down_timer_adverts),
            startup_delay: globals.startup_delay.unwrap_or_default(),
            delay_after_boot: globals.delay_after_boot.unwrap_or_default(),
            preempt_delay: self.preempt_delay.map(|(delay, _)| delay).unwrap_or_default(),
            higher_prio_send_advert: self
                .higher_prio_send_advert
                .or(globals.higher_prio_send_advert)
                .unwrap_or_default(),
            lower_prio_no_advert: self.lower_prio_no_advert.or(globals.lower_prio_no_advert).unwrap_or_default(),
            garp: Garp {
                repeat: self.garp_master_repeat.unwrap_or(global_repeat),
                delay: self.garp_master_delay.unwrap_or(global_delay),
                refresh,
                refresh_repeat: self
                    .garp_master_refresh_repeat
                    .or(globals.garp_master_refresh_repeat)
                    .unwrap_or(default.garp.refresh_repeat),
                lower_prio_repeat: self
                    .garp_lower_prio_repeat
                    .or(globals.garp_lower_prio_repeat)
                    .unwrap_or(global_repeat),
                lower_prio_delay: self.garp_lower_prio_delay.or(globals.garp_lower_prio_delay).unwrap_or(global_delay),
                interval: interval.unwrap_or_default(),
            },
        }
    }
}

/// Parses seconds up to [`MAX_DELAY`].
pub(super) fn delay(line: &Statement, cx: &ParseContext) -> Option<Duration> {
    limited_delay(MAX_DELAY, line, cx)
}

fn limited_delay(max: Duration, line: &Statement, cx: &ParseContext) -> Option<Duration> {
    limit_duration(max, value::spanned_seconds(line, cx)?, line.keyword(), cx)
}

/// Parses `[all] SECONDS`. `all` includes addresses without a virtual MAC, which hamesh always does.
fn extra_interval(line: &Statement, cx: &ParseContext) -> Option<Duration> {
    let mut line = line.clone();
    line.arguments.retain(|word| word.value != "all");
    limited_delay(MAX_GARP_REFRESH, &line, cx)
}

/// Parses the number of GARPs in a burst, and clamps it to `min..=255`.
fn repeat_count(line: &Statement, min: u8, cx: &ParseContext) -> Option<u8> {
    let count: u32 = value::parse(line, "a whole number", cx)?;
    if count > u8::MAX.into() {
        cx.warn(line.span(), format!("`{}` is reduced to the maximum of 255", line.keyword()));
    }
    Some(u8::try_from(count).unwrap_or(u8::MAX).max(min))
}
