//! Lists in pages. A page begins after a key, so it skips and repeats nothing when objects come and go.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::operation::Json;
use crate::values::Bounded;

/// Selects a page.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Paging {
    /// The most items to return. Default: 100.
    pub(crate) limit: Option<Bounded<1, 1000>>,
    /// The field `next` of the page before.
    pub(crate) after: Option<String>,
}

/// A part of a list.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "{T}Page")]
pub(crate) struct Page<T> {
    /// Ordered by name.
    pub(crate) items: Vec<T>,
    /// The value of `after` for the next page; `None` on the last one.
    pub(crate) next: Option<String>,
}

impl Paging {
    fn limit(&self) -> usize {
        self.limit.map_or(100, |limit| limit.0 as usize)
    }

    /// Returns how many items [`Self::of`] needs to tell whether a further page follows.
    pub(crate) fn read_limit(&self) -> usize {
        self.limit() + 1
    }

    /// Returns the selected page of `all`. No two have the same `key`.
    pub(crate) fn of<T>(self, all: impl IntoIterator<Item = T>, key: impl Fn(&T) -> String) -> Json<Page<T>> {
        let is_later = |item: &T| self.after.as_ref().is_none_or(|after| key(item) > *after);
        let mut items: Vec<T> = all.into_iter().filter(is_later).collect();
        items.sort_by_cached_key(&key);
        let limit = self.limit();
        let next = (items.len() > limit).then(|| key(&items[limit - 1]));
        items.truncate(limit);
        Json(Page { items, next })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_goes_on_after_its_key_even_if_that_item_is_gone() {
        let page = |all: &[&str], after: Option<&str>| {
            let paging = Paging {
                limit: Some(Bounded(2)),
                after: after.map(str::to_owned),
            };
            let Page { items, next } = paging.of(all.to_vec(), |item| (*item).to_owned()).0;
            (items.concat(), next)
        };
        assert_eq!(page(&["d", "b", "a", "c"], None), ("ab".into(), Some("b".into())));
        assert_eq!(page(&["d", "c"], Some("b")), ("cd".into(), None));
        assert_eq!(page(&["a"], Some("b")), (String::new(), None));
    }
}
