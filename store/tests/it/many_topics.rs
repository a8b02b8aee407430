//! Stores with many topics.
