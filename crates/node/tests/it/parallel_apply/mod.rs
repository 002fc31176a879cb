//! Parallel apply has the same results as serial apply. Node 1 is the origin, and node 2 the observed replica.

mod activation;
mod faults;
mod fixture;
mod gate;
mod histories;
mod origins;
mod schemas;
