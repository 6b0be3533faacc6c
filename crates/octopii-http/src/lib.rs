//! The HTTP port of an Octopii node.
