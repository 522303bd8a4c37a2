//! The client URLs of `MemberList`.

use super::*;
use crate::support::wait;

async fn until_urls(host: &str, node: &Process, want: &[String]) {
    wait::until(host, async || {
        let mut cluster = ClusterClient::new(under(host, node).await);
        let listed = cluster.member_list(MemberListRequest::default()).await;
        let members = listed.into_iter().flat_map(|l| l.into_inner().members);
        let urls: Vec<String> = members.flat_map(|member| member.client_ur_ls).collect();
        wait::require(urls == want, urls)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_member_with_data_has_a_url_that_chooses_the_group() {
    let mut cluster = Cluster::start(3);
    // Each node knows only its own domain.
    for (node, name) in cluster.nodes.iter_mut().zip(["one.test", "two.test"]) {
        node.restart_with(&["--api-advertise", name, "--group-domain", name]);
    }
    cluster.ready().await;
    let [a, b, witness] = &cluster.nodes[..] else {
        unreachable!()
    };
    bootstrap(&[a, b], "1");
    add(&[a], 1, witness, "witness");
    done(&[a], &["group", "rename", "1", "orders"]);
    let (one, two) = (a.api_port, b.api_port);
    let want = |label: &str| {
        [("one", one), ("two", two)].map(|(node, port)| format!("http://{label}{node}.test:{port}"))
    };
    until_urls("orders.one.test", a, &want("orders.")).await;
    until_urls("g1.two.test", b, &want("g1.")).await;
    until_urls("localhost", witness, &want("")).await;
    // A client of etcd 3.5 sends its first endpoint to every node.
    let origin = format!("http://one.test:{one}").parse().unwrap();
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{two}")).unwrap();
    let mut client = ClusterClient::new(endpoint.origin(origin).connect().await.unwrap());
    let listed = client.member_list(MemberListRequest::default()).await;
    let second = &listed.unwrap().into_inner().members[1];
    assert_eq!(second.client_ur_ls, want("")[1..]);

    let file = a.data_dir.join("client-addresses");
    until("node 1 has saved the name and the domain of node 2", || {
        let bytes = std::fs::read(&file).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes).into_owned();
        (text.matches("two.test").count() == 2, text)
    })
    .await;
    cluster.nodes[1].kill();
    until_urls("orders.one.test", &cluster.nodes[0], &want("orders.")).await;
    cluster.nodes[2].kill();
    assert_eq!(cluster.nodes[0].stop(), Some(0));
    cluster.nodes[0].start();
    cluster.nodes[0].channel().await;
    until_urls("orders.one.test", &cluster.nodes[0], &want("orders.")).await;
}
