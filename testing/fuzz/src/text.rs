//! Text that an operator types: sizes, rates, durations, names, NQNs, networks, labels, selectors and filters.

use weft_proto::filter::FilterSpec;
use weft_proto::id::ClusterId;
use weft_proto::nqn::{Nqn, is_unprintable};
use weft_proto::units::MIB;
use weft_state::hosts::Network;
use weft_state::labels::{Selector, parse_label};
use weft_state::names::NAME_BYTES_MAX;

// The client's own source files. Its crate needs the metadata service, which the fuzzer's builds leave out.
#[path = "../../../management/client/src/parse.rs"]
pub mod parse;
#[path = "../../../management/client/src/view.rs"]
pub mod view;

#[path = "../../../node/cli/src/upgrade/manifest.rs"]
mod manifest;

/// Gives the text to every parser. A value must parse again from its plain form, and an error must be printable.
pub fn run(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let results = [
        parse::size(&text).map(|bytes| {
            assert!(bytes > 0 && bytes.is_multiple_of(MIB));
            assert_eq!(parse::size(&bytes.to_string()), Ok(bytes));
            assert_eq!(parse::size(&text.to_ascii_uppercase()), Ok(bytes));
        }),
        parse::rate(&text).map(|mib| assert_eq!(parse::rate(&format!("{mib}MiB/s")), Ok(mib))),
        parse::duration(&text)
            .map(|time| assert_eq!(parse::duration(&format!("{}s", time.as_secs())), Ok(time))),
        parse::volume_geometry(&text)
            .map(|code| assert_eq!(parse::volume_geometry(&code.to_string()), Ok(code))),
        parse::moment(&text).map(|moment| assert!(moment.start(1 << 31) <= moment.end(1 << 31))),
        text.parse::<weft_state::services::TimeOfDay>()
            .map(|time| assert_eq!(time.to_string().parse(), Ok(time))),
        parse::share_address(&text)
            .map(|address| assert_eq!(parse::share_address(&address.to_string()), Ok(address))),
        parse::nqn(&text).map(|nqn| assert_eq!(parse::nqn(&nqn.to_string()), Ok(nqn))),
        text.parse::<Network>()
            .map(|network| assert_eq!(network.to_string().parse(), Ok(network))),
        text.parse::<Selector>()
            .map(|selector| assert_eq!(selector.to_string().parse(), Ok(selector))),
        text.parse::<FilterSpec>()
            .map(|filter| assert_eq!(filter.to_string().parse(), Ok(filter))),
        parse_label(&text).map(|(key, value)| {
            let selector: Selector = format!("{key}={value}").parse().expect("a label selects itself");
            assert!(selector.matches(&[(key, value)].into()));
        }),
        parse::name("name", &text, NAME_BYTES_MAX).map(|()| derive_nqns(&text)),
    ];
    for error in results.into_iter().filter_map(Result::err) {
        assert!(!error.contains(is_unprintable), "{error:?}");
    }
    for name in manifest::parse(&text).unwrap_or_default().into_keys() {
        assert_eq!(std::path::Path::new(name).file_name(), Some(name.as_ref()));
    }
    if let Ok(stored) = text.parse::<Nqn>() {
        assert_eq!(stored.public().public(), stored.public());
        assert!(stored.as_str().starts_with(stored.plain().as_str()));
        let shown = stored.to_string();
        assert!(
            !shown.contains(is_unprintable) && shown.trim() == shown,
            "{shown:?}"
        );
    }
}

fn derive_nqns(name: &str) {
    let cluster = ClusterId([1; 16]);
    for nqn in [
        view::owner_subnqn(&view::volume_subnqn(cluster, name)),
        view::guest_nqn(cluster, name),
        view::node_host_nqn(cluster, name),
    ] {
        assert_eq!(parse::nqn(nqn.as_str()), Ok(nqn));
    }
}

/// One valid text of each kind.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let longest = "x".repeat(NAME_BYTES_MAX);
    [
        "1.5TiB",
        "100 Gi",
        "64MiB/s",
        "1h 30m",
        "1.5d",
        "vm_1",
        "10.0.0.0/24",
        "fd00::1",
        &format!("nqn.2026-11.io.weft:csi:n1:key-{:032}:at-10.0.0.1", 0),
        "app=db, tier!=gold,!old",
        "heatmap:region-mib=4,a=b",
        &format!("{:064}  weft.deb\n", 0),
        &longest,
        "nqn.2014-08.org.example:host\r\n",
    ]
    .map(Vec::from)
    .into()
}
