//! Advice in the terms of the REST API: an option is a field of the request, and an operation is a request.

mod fields;
mod requests;
#[cfg(test)]
mod tests;

use weft_message::{Step, Terms};

pub(crate) use fields::Fields;

impl Terms for Fields {
    fn step(&self, step: &Step) -> Option<String> {
        requests::request_for(step).map(|request| format!("`{request}`"))
    }

    fn option(&self, name: &str, value: Option<&str>) -> Option<String> {
        match self.name(name, value) {
            Some(field) => Some(format!("`{field}`")),
            None => (name == "key-file").then(|| "`key_file` in the agent's configuration".to_owned()),
        }
    }
}
