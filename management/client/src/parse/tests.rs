use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};
use weft_proto::id::ClusterId;

use super::*;
use crate::{validate, view};

#[test]
fn sizes_are_accepted_as_people_write_them() {
    for text in [
        "100GiB",
        "100Gi",
        "100g",
        "100 GiB",
        " 100\u{a0}gib\r\n",
        "100.0G",
        "0100G",
    ] {
        assert_eq!(size(text), Ok(100 << 30), "{text}");
    }
    for (text, bytes) in [
        ("1.5TiB", 3 << 39),
        (".5g", 512 << 20),
        ("3M", 3 << 20),
        ("2048k", 2 << 20),
        ("1048576", MIB),
        ("1048576 B", MIB),
        // One MiB more than 8192 PiB, which a 64-bit float would lose.
        ("8192.000000000931322574615478515625PiB", (1 << 63) + MIB),
    ] {
        assert_eq!(size(text), Ok(bytes), "{text}");
    }
}

#[test]
fn sizes_are_never_rounded_or_guessed() {
    for (text, hint) in [
        ("10KiB", "multiple of 1 MiB"),
        ("0.1GiB", "103MiB"),
        ("1.0000000000000000000000000000000000000001GiB", "1025MiB"),
        ("100GB", "use 100GiB"),
        ("100", "such as 100GiB"),
        ("0.0T", "zero"),
        ("16384PiB", "too large"),
        ("1,5TiB", "not a size"),
    ] {
        let error = size(text).unwrap_err();
        weft_message::assert_says!(error, text, hint);
    }
    for text in [
        "", ".", "x", "G", "-1GiB", "+1GiB", "1.2.3G", "1e3M", "1 0G", "1iB", "1é",
    ] {
        assert!(size(text).is_err(), "{text}");
    }
}

#[test]
fn rates_are_in_mebibytes_per_second() {
    for (text, mib) in [("64MiB/s", 64), ("64m", 64), ("1.5GIB/S", 1536), ("16 MiB/s", 16)] {
        assert_eq!(rate(text), Ok(mib));
    }
    for text in ["", "64", "0", "1KiB/s", "64MiB/h", "100Mb/s", "off"] {
        assert!(rate(text).is_err(), "{text}");
    }
}

#[test]
fn durations_have_units_and_are_whole_seconds() {
    for (text, seconds) in [
        ("1s", 1),
        ("10m", 600),
        ("1h30m", 5400),
        ("1h 30min", 5400),
        ("1.5h\r", 5400),
        ("7d", 604_800),
    ] {
        assert_eq!(duration(text), Ok(Duration::from_secs(seconds)));
    }
    let overflows = ["99999999999999999999d", "18446744073709551615s 1000ms"];
    for text in ["", "10", "0", "0s", "500ms", "-1h", "off"]
        .iter()
        .chain(&overflows)
    {
        assert!(duration(text).is_err(), "{text}");
    }
}

#[test]
fn an_nqn_is_trimmed_and_has_no_control_characters() {
    for text in ["nqn.a", "nqn.a\r\n", " nqn.a\t", "\u{feff}nqn.a"] {
        assert_eq!(nqn(text).unwrap().as_str(), "nqn.a");
    }
    for text in [
        "nqn.a\nnqn.b",
        "nqn.\x1b[2J",
        "nqn.a\0",
        "nqn.\u{202e}a",
        "iqn.a",
        "",
    ] {
        let error = nqn(text).unwrap_err();
        assert!(!error.contains(is_unprintable), "{error:?}");
    }
}

#[test]
fn every_size_parses_from_its_exact_decimal_form() {
    let mut random = SmallRng::seed_from_u64(1);
    for _ in 0..2000 {
        let mib = random.random_range(1..1_u128 << 44) >> random.random_range(0..40) | 1;
        let (letter, shift) = *[("M", 0), ("G", 10), ("T", 20), ("P", 30)]
            .choose(&mut random)
            .unwrap();
        // x / 2^n has n decimal places, whose digits are x * 5^n.
        let (whole, rest) = (mib >> shift, mib % (1 << shift));
        let number = format!("{whole}.{:01$}", rest * 5_u128.pow(shift), shift as usize);
        let unit = format!("{letter}{}", ["", "i", "iB"].choose(&mut random).unwrap());
        for text in [
            format!("{number}{unit}"),
            format!("{number} {}", unit.to_lowercase()),
        ] {
            assert_eq!(size(&text).map(u128::from), Ok(mib << 20), "{text}");
        }
        assert!(size(&format!("{number}1{unit}")).is_err(), "{number}1{unit}");
    }
}

#[test]
fn random_text_gives_a_valid_value_or_a_printable_error() {
    const PIECES: [&str; 24] = [
        "0",
        "1",
        "5",
        "1024",
        "18446744073709551615",
        ".",
        " ",
        "\r",
        "\x1b",
        "\u{202e}",
        "é",
        "G",
        "m",
        "i",
        "B",
        "s",
        "/s",
        "h",
        "ms",
        "nqn.",
        "-",
        "_",
        ":",
        "xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx",
    ];
    let mut random = SmallRng::seed_from_u64(2);
    let mut accepted = [0; 5];
    for _ in 0..20_000 {
        let count = random.random_range(0..6);
        let text: String = (0..count).map(|_| *PIECES.choose(&mut random).unwrap()).collect();
        let named = validate::name("name", &text).map_err(|error| error.to_string());
        let results = [
            size(&text).map(|bytes| validate::options(|options| options.size_bytes = Some(bytes)).is_ok()),
            rate(&text).map(|mib| mib > 0),
            duration(&text).map(|time| time.as_secs() > 0 && time.subsec_nanos() == 0),
            nqn(&text).map(|name| name.to_string() == name.as_str() && text.contains(name.as_str())),
            named.map(|()| nqn(view::volume_subnqn(ClusterId([1; 16]), &text).as_str()).is_ok()),
        ];
        for (result, accepted) in results.into_iter().zip(&mut accepted) {
            match result {
                Ok(is_valid) => {
                    assert!(is_valid, "{text:?}");
                    *accepted += 1;
                }
                Err(error) => assert!(!error.contains(is_unprintable), "{error:?}"),
            }
        }
    }
    assert!(accepted.iter().all(|count| *count > 10), "{accepted:?}");
}
