//! Certificates of an external authority: names that identify a node, and names that do not.

use octopii_testkit::simulated;
use octopii_transport::{
    ClusterAuthority, ConnectError, Identity, IdentityError, NameRules, PeerRole,
};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    PKCS_ECDSA_P256_SHA256, SanType, date_time_ymd,
};

use crate::bind;
use crate::withdrawal::{call_outlives, ends, soon};

/// A typical company authority: it has an intermediate authority, and its keys are of another type
/// than Octopii's.
struct Company {
    root: String,
    intermediate: String,
    params: CertificateParams,
    key: KeyPair,
}

impl Company {
    fn new() -> Self {
        let authority = |name: &str| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, name);
            (params, KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap())
        };
        let ((root_params, root_key), (params, key)) =
            (authority("root"), authority("intermediate"));
        let root = root_params.self_signed(&root_key).unwrap().pem();
        let intermediate =
            params.signed_by(&key, &Issuer::from_params(&root_params, &root_key)).unwrap().pem();
        Self { root, intermediate, params, key }
    }

    fn identity(&self, names: &[&str], rules: &NameRules) -> Result<Identity, IdentityError> {
        let (chain, key) = self.issue(names, CertificateParams::default());
        Identity::external(&chain, &key, &self.root, rules.clone())
    }

    /// Returns a chain and its key.
    fn issue(&self, names: &[&str], mut params: CertificateParams) -> (String, String) {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        for name in names {
            let value = rcgen::string::Ia5String::try_from(*name).unwrap();
            let san =
                if name.contains("://") { SanType::URI(value) } else { SanType::DnsName(value) };
            params.subject_alt_names.push(san);
        }
        let certificate =
            params.signed_by(&key, &Issuer::from_params(&self.params, &self.key)).unwrap();
        (certificate.pem() + &self.intermediate, key.serialize_pem())
    }
}

fn rules(cluster: &str) -> NameRules {
    let patterns = [
        ("node-{id}.prod.example.com", PeerRole::Member),
        ("spiffe://example.com/octopii/{role}/{id}", PeerRole::Client),
    ];
    NameRules::new(cluster, patterns).unwrap()
}

#[tokio::test]
async fn external_certificates_identify_nodes_by_name() {
    let (company, rules) = (Company::new(), rules("prod"));
    let by_dns =
        company.identity(&["Node-7.prod.example.com", "host.example.com"], &rules).unwrap();
    let by_uri = company.identity(&["spiffe://example.com/octopii/operator/8"], &rules).unwrap();
    let (a, b) = (bind(&by_dns), bind(&by_uri));
    let to_b = a.connect(b.local_addr()).await.unwrap();
    assert_eq!((to_b.peer().node_id, to_b.peer().role), (8, PeerRole::Operator));
    let to_a = bind(&by_uri).connect(a.local_addr()).await.unwrap();
    assert_eq!((to_a.peer().node_id, to_a.peer().role), (7, PeerRole::Member));
    assert_eq!(to_a.peer().cluster, rules.cluster());
    // A running node can replace its certificate.
    let renewed = company.identity(&["node-7.prod.example.com"], &rules).unwrap();
    a.set_identity(&renewed).unwrap();
    let seen = bind(&by_uri).connect(a.local_addr()).await.unwrap();
    assert_eq!(*seen.certificate(), renewed.hash());
}

#[tokio::test]
async fn unmatched_certificates_are_refused() {
    let (company, other_company, ours) = (Company::new(), Company::new(), rules("prod"));
    let a =
        bind(&company.identity(&["node-7.prod.example.com", "y-7.example.com"], &ours).unwrap());
    // The same authority has issued certificates for the whole company. The rules of these nodes
    // accept this node.
    let lax = |pattern| {
        NameRules::new(
            "prod",
            [(pattern, PeerRole::Member), ("y-{id}.example.com", PeerRole::Member)],
        )
        .unwrap()
    };
    let (everybody, ambiguous) = (lax("host-{id}.example.com"), lax("x-{id}.example.com"));
    let own = ClusterAuthority::generate().unwrap();
    for stranger in [
        company.identity(&["host-9.example.com"], &everybody).unwrap(),
        company
            .identity(
                &["x-1.example.com", "node-8.prod.example.com", "node-9.prod.example.com"],
                &ambiguous,
            )
            .unwrap(),
        other_company.identity(&["node-8.prod.example.com"], &ours).unwrap(),
        own.issue(8).unwrap(),
    ] {
        let stranger = bind(&stranger);
        for (from, to) in [(&a, &stranger), (&stranger, &a)] {
            let error = from.connect(to.local_addr()).await.unwrap_err();
            let refused =
                matches!(error, ConnectError::NotTrusted { .. } | ConnectError::Refused { .. });
            assert!(refused, "{error}");
        }
        assert!(a.connections().is_empty());
    }
    let unnamed = company.identity(&["host-9.example.com"], &ours);
    assert_eq!(unnamed.unwrap_err(), IdentityError::InvalidNodeName);
}

#[test]
fn check_finds_certificates_that_peers_refuse() {
    use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    let (company, other) = (Company::new(), Company::new());
    let issue = |usages: &[ExtendedKeyUsagePurpose], (from, until)| {
        let mut params = CertificateParams::default();
        params.extended_key_usages = usages.to_vec();
        (params.not_before, params.not_after) =
            (date_time_ymd(from, 1, 1), date_time_ymd(until, 1, 1));
        company.issue(&["node-7.prod.example.com"], params)
    };
    let identity = |(chain, key): &(String, String), roots: &str| {
        Identity::external(chain, key, roots, rules("prod")).unwrap()
    };
    let (both, always) = ([ServerAuth, ClientAuth], (2000, 3000));
    let (good, dials) = (issue(&both, always), issue(&[ClientAuth], always));
    for (files, roots, reason) in [
        (&issue(&both, (2000, 2001)), &company.root, "expired"),
        (&issue(&both, (2999, 3000)), &company.root, "becomes valid"),
        (&issue(&[ServerAuth], always), &company.root, "usage clientAuth"),
        (&dials, &company.root, "usage serverAuth"),
        (&good, &other.root, "none of the trusted"),
        (
            &(good.0.replace(&company.intermediate, ""), good.1.clone()),
            &company.root,
            "intermediate",
        ),
        (&(good.0.clone(), dials.1.clone()), &company.root, "another private key"),
    ] {
        let error = identity(files, roots).check().unwrap_err().to_string();
        assert!(error.contains(reason), "{reason}: {error}");
    }
    identity(&dials, &company.root).check_as_client().unwrap();
    // Bundles as editors and `cat` make them.
    for roots in [
        format!("\u{feff}{}{}", company.root, other.root),
        format!("{}\u{feff}{}", other.root, company.root),
        format!("{}{}", other.root.trim_end(), company.root),
    ] {
        identity(&good, &roots).check().unwrap();
    }
}

/// Returns the identity of node 7, whose certificate ends within seconds.
fn short_lived(company: &Company) -> Identity {
    let mut params = CertificateParams::default();
    params.not_after = date_time_ymd(1970, 1, 1) + std::time::Duration::from_secs(soon());
    let (chain, key) = company.issue(&["node-7.prod.example.com"], params);
    Identity::external(&chain, &key, &company.root, rules("prod")).unwrap()
}

#[simulated]
async fn connection_ends_with_the_certificate_of_a_company() {
    let company = Company::new();
    let node = bind(&company.identity(&["node-1.prod.example.com"], &rules("prod")).unwrap());
    let peer = bind(&short_lived(&company));
    ends(&peer.connect(node.local_addr()).await.unwrap()).await;
}

#[simulated]
async fn call_outlives_the_certificate_of_a_server_that_has_renewed() {
    let company = Company::new();
    let client = bind(
        &company.identity(&["spiffe://example.com/octopii/client/8"], &rules("prod")).unwrap(),
    );
    let first = short_lived(&company);
    let (server, copy) = (bind(&first), bind(&first));
    let unrenewed = client.connect(copy.local_addr()).await.unwrap();
    let renewed = company.identity(&["node-7.prod.example.com"], &rules("prod")).unwrap();
    call_outlives(&client, &server, || server.set_identity(&renewed).unwrap(), &unrenewed).await;
}
