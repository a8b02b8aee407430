//! Sizes, durations and times in the options of all commands.

use crate::fixture::{Fixture, assert_has};

#[test]
fn every_option_refuses_a_doubtful_value_with_an_example() {
    let sizes = [
        "trim d --write --max-size ",
        "doctor d --max-read ",
        "append d/t-0 --batch-size ",
        "append d/t-0 --max-line-bytes ",
        "append d/t-0 --backend std,preallocate=",
        "clean run d --write --rate ",
        "clean run d --write --map-bytes ",
        "archive push d file:///missing --history-limit ",
    ];
    let durations = [
        "trim d --write --older-than ",
        "append d/t-0 --linger ",
        "archive push d file:///missing --follow --interval ",
        "archive push d file:///missing --grace-period ",
        "archive restore file:///missing e --retry-for ",
        "forward d --timeout ",
    ];
    let times = ["cat d --time ", "cat d --end-time ", "find d --time ", "trim d --write --before "];

    let f = Fixture::new();
    f.fill("t-0", 30);
    for (options, values, example) in [
        (&sizes[..], &["5.000", "1.5", "80Mb"][..], "write a size such as"),
        (&sizes[..1], &["500"], "write 500B, 500MB or 500GiB"),
        (&durations, &["1.500s", "6M"], "write a duration such as"),
        (&durations[..1], &["7"], "the unit is missing"),
        (&durations[1..2], &["0.5"], "such as 500ms"),
        (&times, &["2024", "1704067200"], "write 2024-01-01T00:00:00.000Z"),
    ] {
        for (option, value) in
            options.iter().flat_map(|option| values.iter().map(move |value| (option, value)))
        {
            assert_has(&f.run(&format!("{option}{value}"), "", 2).err, example);
        }
    }
    assert_eq!(f.count("t-0"), 30);
}

#[test]
fn values_with_units_are_applied() {
    let f = Fixture::new();
    let args = "append d/t-0 --timestamps field --batch-size 16k --linger 1.5s --max-line-bytes";
    let lines = format!("1700000000\ta\n1700000001\t{}\n", "b".repeat(1000));

    assert_has(&f.run(&format!("{args} 1kB"), &lines, 1).err, "at line 2: line exceeds 1000 bytes");
    f.run(&format!("{args} 1k"), &lines, 0);
    assert_eq!(f.ok("cat d/t-0 --end-time 1700000001ms").out, "a\na\n");
}
