//! Typed input: text files, numbers with units, dates, addresses, tokens, sheets, traces and a node's settings.

use std::fmt::{Debug, Display};
use std::str::FromStr;

use potluck_engine::archive::SecretFinder;
use potluck_engine::cluster::address::NodeAddress;
use potluck_engine::dates::CalendarDuration;
use potluck_engine::nightly::Profile;
use potluck_engine::vault::sheet::RecoverySheet;
use potluck_engine::vault::token::DeviceToken;
use potluck_engine::{dates, nightly};
use potluck_node::config::Settings;
use potluck_node::simulate::Trace;
use potluck_proto::human::{Address, ByteSize, NODE_PORT, Percent, Span};
use potluck_proto::id::{ClusterId, VaultId};
use potluck_proto::invite::{InviteToken, ShortToken};
use potluck_proto::text::{self, Text};

/// Most characters of a message, however long the input is.
const MESSAGE_LIMIT: usize = 800;

/// Most lines of one input that are parsed as values.
const VALUES_LIMIT: usize = 32;

/// Takes any bytes.
pub fn run(data: &[u8]) {
    // No key has these ids.
    assert_eq!(SecretFinder { vault: VaultId([0; 32]), cluster: ClusterId([0; 32]) }.find(data), None);
    let Some(file) = taken(Text::read(data, 1 << 16)) else { return };
    let whole = file.lossy();
    assert!(!whole.contains(['\r', '\0']) && !whole.starts_with('\u{feff}'));
    taken(Trace::parse(&file));
    taken(whole.parse::<RecoverySheet>());
    taken(whole.parse::<DeviceToken>());
    taken(whole.parse::<nightly::AgentSettings>());
    if let Some(mut profile) = taken(Profile::parse("p".as_ref(), &whole)) {
        taken(profile.speed());
        taken(profile.set_option("limit-upload", ""));
        if taken(profile.set_paths("paths", &["/a".into()])).is_some() {
            assert_eq!(taken(profile.paths("paths")), Some(vec!["/a".into()]));
        }
    }
    reads_back::<InviteToken>(&whole);
    if let Some(token) = taken(whole.parse::<ShortToken>()) {
        assert_eq!(token.to_string().parse::<ShortToken>().map(|again| again.secret), Ok(token.secret));
    }
    if let Some(settings) = taken(whole.parse::<Settings>()) {
        taken(settings.finish("data".into()));
    }
    file.all_lines().take(VALUES_LIMIT).filter_map(|line| taken(line.as_str())).for_each(value);
}

fn value(line: &str) {
    assert_eq!(line, text::trimmed(line));
    assert!(text::same_name(&text::composed(line), &text::decomposed(line)));
    reads_back::<ByteSize>(line);
    reads_back::<Span>(line);
    taken(line.parse::<nightly::WorkingHours>());
    taken(ByteSize::speed(line));
    assert!(taken(line.parse::<Percent>()).is_none_or(|percent| (0.0..=1.0).contains(&percent.fraction())));
    taken(line.parse::<NodeAddress>());
    if let Some(address) = taken(Address::parse_numeric(line, NODE_PORT)) {
        assert_eq!(Address::parse_numeric(&address.to_string(), 1), Ok(address));
    }
    taken(dates::parse_time_of_day(line));
    assert!(taken(line.parse::<CalendarDuration>()).is_none_or(|within| within.before(1 << 41) <= 1 << 41));
    if let Some(ms) = taken(dates::parse(line)) {
        assert!(dates::parse(&dates::format_local(ms as i64)).is_ok_and(|minute| minute.abs_diff(ms) < 60_000));
    }
}

/// Returns the value, or asserts that the error is one short line.
fn taken<T>(read: Result<T, impl Display>) -> Option<T> {
    let is_short_line = |message: &str| message.chars().count() <= MESSAGE_LIMIT && !message.contains(char::is_control);
    read.inspect_err(|error| assert!(is_short_line(&error.to_string()), "{error}")).ok()
}

fn reads_back<T: FromStr<Err: Display> + Display + Debug + PartialEq>(text: &str) {
    if let Some(value) = taken(text.parse::<T>()) {
        assert_eq!(value.to_string().parse().ok(), Some(value));
    }
}
