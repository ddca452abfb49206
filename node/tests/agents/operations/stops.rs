//! `weft node ok-to-stop --reserve`.

use crate::common::{cluster, folder, run};

#[test]
fn of_callers_that_reserve_at_once_only_one_may_stop_its_node() {
    let directory = folder();
    let mut agents = cluster(directory.path(), 3, 256);
    let names = Vec::from_iter(agents.list.iter().map(|agent| agent.config.name.clone()));
    let is_ok = |agents: &weft_node::local_cluster::Agents, options: &[&str]| {
        agents
            .weft(&[&["node", "ok-to-stop"], options].concat())
            .unwrap()
            .status
            .success()
    };
    agents
        .wait_until("any node may stop", |agents| {
            names.iter().all(|name| is_ok(agents, &[name]))
        })
        .unwrap();
    let callers = names.iter().map(|name| {
        let mut command = agents.command(&["node", "ok-to-stop", name, "--reserve"]);
        command.stdout(std::process::Stdio::null()).spawn().unwrap()
    });
    let results = Vec::from_iter(callers)
        .into_iter()
        .map(|mut caller| caller.wait().unwrap().code());
    let results = Vec::from_iter(results);
    let winner = results.iter().position(|code| *code == Some(0)).unwrap();
    assert_eq!(results.iter().filter(|code| **code == Some(1)).count(), 2);
    let next = &names[(winner + 1) % 3];
    let refusal = agents.weft(&["node", "ok-to-stop", next]).unwrap().stdout;
    let expected = format!("the stop of {} is reserved", names[winner]);
    weft_message::assert_says!(String::from_utf8(refusal).unwrap(), expected);
    assert!(!is_ok(&agents, &[&names[winner], "--reserve"]));

    agents.kill(winner).unwrap();
    agents.start(winner).unwrap();
    let named = [next.as_str(), "--reserve", "--holder", "drain"];
    agents
        .wait_until("the restart has ended the reservation", |agents| {
            is_ok(agents, &named)
        })
        .unwrap();
    assert!(!is_ok(&agents, &[next, "--reserve", "--holder", "upgrade"]));
    assert_eq!(run(&agents, "node unreserve --holder upgrade")["changed"], false);
    assert_eq!(run(&agents, "node unreserve --holder drain")["changed"], true);
}
