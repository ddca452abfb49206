//! Tests of the planner, the rebalancer and the budget.
