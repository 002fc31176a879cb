//! Finds cycles in a directed graph in linear time, without recursion.

use std::collections::{HashMap, VecDeque};

/// A graph on the vertices from zero.
pub(super) struct Graph {
    successors: Vec<Vec<usize>>,
}

impl Graph {
    pub(super) fn new(vertices: usize) -> Self {
        Self { successors: vec![Vec::new(); vertices] }
    }

    /// Adds an edge, unless it is a loop.
    pub(super) fn add(&mut self, from: usize, to: usize) {
        if from != to {
            self.successors[from].push(to);
        }
    }

    /// For each strongly connected component with a cycle, a shortest cycle through its lowest vertex.
    pub(super) fn cycles(&self) -> Vec<Vec<usize>> {
        let components = self.components();
        let mut is_searched = vec![false; components.len()];
        let lowest = (0..components.len())
            .filter(|vertex| !std::mem::replace(&mut is_searched[components[*vertex]], true));
        lowest.filter_map(|vertex| self.shortest_cycle(vertex, &components)).collect()
    }

    /// Kosaraju's algorithm. Each vertex maps to one vertex of its component.
    fn components(&self) -> Vec<usize> {
        let mut predecessors = vec![Vec::new(); self.successors.len()];
        for (from, successors) in self.successors.iter().enumerate() {
            successors.iter().for_each(|to| predecessors[*to].push(from));
        }
        let mut components = vec![usize::MAX; self.successors.len()];
        for root in self.postorder().into_iter().rev() {
            let mut stack = vec![root];
            while let Some(vertex) = stack.pop() {
                if components[vertex] == usize::MAX {
                    components[vertex] = root;
                    stack.extend(&predecessors[vertex]);
                }
            }
        }
        components
    }

    fn postorder(&self) -> Vec<usize> {
        let (mut order, mut is_visited) = (Vec::new(), vec![false; self.successors.len()]);
        for root in 0..self.successors.len() {
            if std::mem::replace(&mut is_visited[root], true) {
                continue;
            }
            let mut stack = vec![(root, self.successors[root].iter())];
            while let Some((vertex, successors)) = stack.last_mut() {
                if let Some(&next) = successors.find(|next| !is_visited[**next]) {
                    is_visited[next] = true;
                    stack.push((next, self.successors[next].iter()));
                } else {
                    order.push(*vertex);
                    stack.pop();
                }
            }
        }
        order
    }

    fn shortest_cycle(&self, start: usize, components: &[usize]) -> Option<Vec<usize>> {
        let (mut parents, mut queue) = (HashMap::new(), VecDeque::from([start]));
        while let Some(vertex) = queue.pop_front() {
            for &next in &self.successors[vertex] {
                if next == start {
                    let path = std::iter::successors(Some(vertex), |it| parents.get(it).copied());
                    let mut cycle: Vec<_> = path.collect();
                    cycle.reverse();
                    return Some(cycle);
                }
                if components[next] == components[start] && !parents.contains_key(&next) {
                    parents.insert(next, vertex);
                    queue.push_back(next);
                }
            }
        }
        None
    }
}
