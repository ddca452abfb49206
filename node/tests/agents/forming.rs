//! What an operator sees just after `weft init` and `weft join`.

use serde_json::json;

use crate::common::{agents, folder, run};

#[test]
fn a_cluster_is_up_when_its_forming_returns() {
    let folder = folder();
    let agents = agents(folder.path(), 3, 128);
    for (index, address) in agents.control_addresses().iter().enumerate() {
        let command = if index == 0 {
            "init --open --name test"
        } else {
            "join"
        };
        run(&agents, &format!("{command} --agent {address}"));
        let status = run(&agents, "status");
        assert_eq!(
            (&status["nodes_down"], &status["drives_online"]),
            (&json!([]), &json!(index + 1))
        );
        assert_eq!(status["voters"].as_array().unwrap().len(), [1, 1, 3][index]);
    }
}
