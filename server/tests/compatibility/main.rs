//! Compares the server with etcd, and tests the calls that etcd clients depend on.

#![allow(clippy::unwrap_used)]

mod etcd_newest;
mod etcd_recipes;
mod etcdctl;
mod kubernetes;
mod oracle;
