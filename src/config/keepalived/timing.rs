//! The delays and bursts of `vrrp_instance`, and their defaults in `global_defs`, where most begin with `vrrp_`.

use super::super::timing::{LONGEST, RAREST, within};
use super::lvs::number;
use super::syntax::Statement;
use super::{argument, duration, flag};
use crate::config::diagnostic::{Diagnostic, Spanned, ParseContext, Span};
use crate::vrrp::timing::{Garp, Timing};
use hamesh_raft::command::Family;
use std::time::Duration;

/// In `global_defs`.
pub(super) const GLOBAL: [&str; 16] = [
    "vrrp_garp_master_delay",
    "vrrp_garp_master_repeat",
    "vrrp_garp_master_refresh",
    "vrrp_garp_master_refresh_repeat",
    "vrrp_garp_lower_prio_delay",
    "vrrp_garp_lower_prio_repeat",
    "vrrp_garp_interval",
    "vrrp_gna_interval",
    "vrrp_min_garp",
    "vrrp_garp_extra_if",
    "vrrp_vmac_garp_intvl",
    "vrrp_down_timer_adverts",
    "vrrp_lower_prio_no_advert",
    "vrrp_higher_prio_send_advert",
    "vrrp_startup_delay",
    "vrrp_delay_after_boot",
];

/// In an instance.
pub(super) const INSTANCE: [&str; 12] = [
    "garp_master_delay",
    "garp_master_repeat",
    "garp_master_refresh",
    "garp_master_refresh_repeat",
    "garp_lower_prio_delay",
    "garp_lower_prio_repeat",
    "garp_extra_if",
    "vmac_garp_intvl",
    "down_timer_adverts",
    "lower_prio_no_advert",
    "higher_prio_send_advert",
    "preempt_delay",
];

/// What was given.
#[derive(Clone, Default)]
pub(super) struct Given {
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

impl Given {
    /// Reads a line whose keyword is one of these.
    pub fn read(&mut self, line: &Statement, log: &ParseContext) {
        let keyword = line.keyword.text.as_str();
        match keyword.strip_prefix("vrrp_").unwrap_or(keyword) {
            "garp_master_delay" => self.garp_master_delay = time(line, log),
            "garp_master_repeat" => self.garp_master_repeat = repeats(line, 1, log),
            "garp_master_refresh" => self.garp_master_refresh = time_within(RAREST, line, log),
            "garp_master_refresh_repeat" => self.garp_master_refresh_repeat = repeats(line, 1, log),
            "garp_lower_prio_delay" => self.garp_lower_prio_delay = time(line, log),
            "garp_lower_prio_repeat" => self.garp_lower_prio_repeat = repeats(line, 0, log),
            "garp_extra_if" | "vmac_garp_intvl" => self.garp_extra_if = extra(line, log),
            "garp_interval" => self.garp_interval = time(line, log),
            "gna_interval" => self.gna_interval = time(line, log),
            "min_garp" => self.min_garp = flag(line, log),
            "down_timer_adverts" => self.down_timer_adverts = adverts(line, log),
            "lower_prio_no_advert" => self.lower_prio_no_advert = Some(flag(line, log)),
            "higher_prio_send_advert" => self.higher_prio_send_advert = Some(flag(line, log)),
            "startup_delay" => self.startup_delay = time(line, log),
            "delay_after_boot" => self.delay_after_boot = time(line, log),
            _ => self.preempt_delay = time(line, log).map(|time| (time, line.keyword.place.clone())),
        }
    }

    /// What strict mode leaves of an instance's, whatever the file's defaults are.
    pub fn strict(&mut self, log: &ParseContext) {
        if let Some((_, place)) = self.preempt_delay.take() {
            log.report(Diagnostic::warning(&place, "`preempt_delay` has no effect in strict mode, as in keepalived"));
        }
        self.garp_lower_prio_repeat = Some(0);
        self.garp_lower_prio_delay = Some(Duration::ZERO);
        self.down_timer_adverts = Some(Timing::default().down_timer_adverts);
        self.lower_prio_no_advert = Some(true);
        self.higher_prio_send_advert = Some(false);
    }

    /// An instance's, which has addresses on other interfaces if `elsewhere`. `never` says why a `preempt_delay` has no effect in it.
    pub fn build(self, globals: &Self, family: Family, elsewhere: bool, never: Option<&str>, log: &ParseContext) -> Timing {
        let default = Timing::default();
        // `vrrp_min_garp`: one announcement, no second burst, and none later.
        let Garp { repeat, delay, refresh, .. } = if globals.min_garp {
            Garp { repeat: 1, delay: Duration::ZERO, refresh: Duration::ZERO, ..default.garp }
        } else {
            default.garp
        };
        // What an instance says of its claims is not said of its answers.
        let usual = (globals.garp_master_repeat.unwrap_or(repeat), globals.garp_master_delay.unwrap_or(delay));
        let (repeat, delay) = (self.garp_master_repeat.unwrap_or(usual.0), self.garp_master_delay.unwrap_or(usual.1));
        let refresh = self.garp_master_refresh.or(globals.garp_master_refresh).unwrap_or(refresh);
        // Here a burst is of all addresses: it comes as often as those elsewhere need it.
        let extra = self.garp_extra_if.or(globals.garp_extra_if).filter(|extra| elsewhere && !extra.is_zero());
        let refresh = extra.filter(|extra| refresh.is_zero() || *extra < refresh).unwrap_or(refresh);
        let interval = match family {
            Family::V4 => globals.garp_interval,
            Family::V6 => globals.gna_interval,
        };
        let preempt_delay = self.preempt_delay.filter(|(_, place)| {
            if let Some(why) = never {
                let message = format!("`preempt_delay` has no effect with {why}, as in keepalived");
                log.report(Diagnostic::warning(place, message));
            }
            never.is_none()
        });
        Timing {
            down_timer_adverts: self
                .down_timer_adverts
                .or(globals.down_timer_adverts)
                .unwrap_or(default.down_timer_adverts),
            startup_delay: globals.startup_delay.unwrap_or_default(),
            delay_after_boot: globals.delay_after_boot.unwrap_or_default(),
            preempt_delay: preempt_delay.map(|(delay, _)| delay).unwrap_or_default(),
            higher_prio_send_advert: self
                .higher_prio_send_advert
                .or(globals.higher_prio_send_advert)
                .unwrap_or_default(),
            lower_prio_no_advert: self.lower_prio_no_advert.or(globals.lower_prio_no_advert).unwrap_or_default(),
            garp: Garp {
                repeat,
                delay,
                refresh,
                refresh_repeat: self
                    .garp_master_refresh_repeat
                    .or(globals.garp_master_refresh_repeat)
                    .unwrap_or(default.garp.refresh_repeat),
                lower_prio_repeat: self.garp_lower_prio_repeat.or(globals.garp_lower_prio_repeat).unwrap_or(usual.0),
                lower_prio_delay: self.garp_lower_prio_delay.or(globals.garp_lower_prio_delay).unwrap_or(usual.1),
                interval: interval.unwrap_or_default(),
            },
        }
    }
}

pub(super) fn time(line: &Statement, log: &ParseContext) -> Option<Duration> {
    time_within(LONGEST, line, log)
}

/// `[all] SECONDS`: `all` is for addresses without a virtual MAC, which are announced here anyway.
fn extra(line: &Statement, log: &ParseContext) -> Option<Duration> {
    let mut line = line.clone();
    line.arguments.retain(|word| word.text != "all");
    time_within(RAREST, &line, log)
}

fn time_within(most: Duration, line: &Statement, log: &ParseContext) -> Option<Duration> {
    let Spanned { value, span: place } = argument(line, log)?;
    let keyword = &line.keyword.text;
    match duration::seconds(&value) {
        Ok(value) => within(most, Spanned { value, span: place }, keyword, log),
        Err(reason) => {
            log.report(Diagnostic::error(&place, format!("`{keyword}` is not a number of seconds: {reason}")));
            None
        }
    }
}

/// How many there are in a burst: `least` at least, as with keepalived, and at most 255.
fn repeats(line: &Statement, least: u8, log: &ParseContext) -> Option<u8> {
    let number: u32 = number(line, "a number of announcements", log)?;
    if number > u8::MAX.into() {
        let message = format!("`{}` becomes 255: a burst has no more", line.keyword.text);
        log.report(Diagnostic::warning(&line.keyword.place, message));
    }
    Some(u8::try_from(number).unwrap_or(u8::MAX).max(least))
}

fn adverts(line: &Statement, log: &ParseContext) -> Option<u8> {
    let Spanned { value, span: place } = argument(line, log)?;
    let number = value.parse().ok().filter(|number: &u8| *number <= 100);
    if number.is_none() {
        log.report(Diagnostic::error(&place, format!("`{}` must be between 1 and 100", line.keyword.text)));
    }
    // keepalived's.
    number.map(|number| number.max(1))
}
