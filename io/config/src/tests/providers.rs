//! Discovery settings, from `--discover` and from hazelcast.xml.

use crate::{
    AwsCredentials, Ec2Config, Hazelcast, Join, KubernetesSelector, ProviderConfig, Variables,
};

fn join(content: &str) -> Join {
    let xml = format!("<hazelcast><network><join>{content}</join></network></hazelcast>");
    Hazelcast::parse("x.xml", xml.as_bytes(), &Variables::none()).unwrap().0.network.join
}

fn ec2(options: &str) -> Ec2Config {
    match format!("aws:{options}").parse().unwrap() {
        ProviderConfig::Ec2(config) => config,
        other => panic!("{other:?}"),
    }
}

#[test]
fn flag_element_and_strategy_forms_are_equivalent() {
    let aws = "region=eu-west-1,access-key=a,secret-key=b,tag-key=k,hz-port=1-3,iam-role=";
    for (scheme, element, class, options) in [
        ("aws", "aws", "AwsDiscoveryStrategy", aws),
        ("k8s", "kubernetes", "HazelcastKubernetesDiscoveryStrategy", "service-name=a,namespace=b"),
    ] {
        let expected = [format!("{scheme}:{options}").parse::<ProviderConfig>().unwrap()];
        let (mut elements, mut properties) = (String::new(), String::new());
        for (key, value) in options.split(',').filter_map(|pair| pair.split_once('=')) {
            elements += &format!("<{key}>{value}</{key}>");
            properties += &format!("<property name='{key}'>{value}</property>");
        }
        let strategy = format!(
            "<discovery-strategies>\
             <discovery-strategy enabled='true' class='com.hazelcast.{element}.{class}'>\
             <properties>{properties}</properties></discovery-strategy></discovery-strategies>"
        );
        for xml in [format!("<{element} enabled='true'>{elements}</{element}>"), strategy] {
            assert_eq!(join(&xml).providers, expected);
            assert!(!join(&xml).multicast.enabled);
        }
    }
}

#[test]
fn variables_override_the_kubernetes_settings_of_a_file() {
    let providers = |content: &str, variables: &Variables<'_>| {
        let xml = format!(
            "<hazelcast><network><join><kubernetes enabled='true'>{content}</kubernetes></join>\
             </network></hazelcast>"
        );
        let parsed = Hazelcast::parse("x.xml", xml.as_bytes(), variables);
        parsed.map(|(file, _)| file.network.join.providers).map_err(|error| error.to_string())
    };
    for name in ["hazelcast.kubernetes.service-dns", "HAZELCAST_KUBERNETES_SERVICE_DNS"] {
        let lookup = |wanted: &str| Some(if wanted == name { "given" } else { "" }.to_owned());
        let variables = &Variables::new(&lookup);
        let file = "<service-dns>file</service-dns><service-port>7</service-port>";
        assert_eq!(providers(file, variables), Ok(vec!["dns:given:7".parse().unwrap()]));
        assert_eq!(ProviderConfig::detected_kubernetes(variables), "dns:given".parse());
        let conflict = providers("<service-name>a</service-name>", variables).unwrap_err();
        assert!(conflict.contains("only one of") && conflict.contains(name), "{conflict}");
    }
}

#[test]
fn tags_and_labels_are_paired_by_position() {
    let filters = |options| -> Vec<String> {
        ec2(options).filters.iter().map(|(name, value)| format!("{name}={value}")).collect()
    };
    assert_eq!(filters("tag-key=a,b,c,tag-value=1,2"), ["tag:a=1", "tag:b=2", "tag-key=c"]);
    let with_group = filters("tag-value=1,security-group-name=g");
    assert_eq!(with_group, ["tag-value=1", "instance.group-name=g"]);
    let parsed = "k8s:pod-label-name=a,b,pod-label-value=1".parse();
    let Ok(ProviderConfig::Kubernetes(config)) = parsed else { panic!("{parsed:?}") };
    assert_eq!(config.selector, KubernetesSelector::PodLabels("a=1,b=true".to_owned()));
}

#[test]
fn a_named_role_wins_over_keys_and_empty_keys_are_absent() {
    assert_eq!(ec2("access-key=a,secret-key=b,iam-role=db").credentials, AwsCredentials::Role);
    let empty = ec2("access-key=,secret-key=,iam-role=DEFAULT");
    assert_eq!(empty.credentials, AwsCredentials::DefaultChain);
}

#[test]
fn invalid_settings_are_explained_without_repeating_secrets() {
    for (text, expected) in [
        ("aws:secret-key=hush", "must be given together"),
        ("aws:secretkey=hush", "unknown key \"secretkey\""),
        ("aws:region=us-east-1,secret-key:hush", "expected dns:"),
        ("aws:endpoint=https://user:hush@host", "invalid endpoint"),
        ("aws:region=us-west-2-lax-1a", "use \"us-west-2\""),
        ("aws:region=use1-az1", "invalid region"),
        ("aws:hz-port=9-1", "invalid hz-port"),
        ("aws:family=db", "ECS"),
        ("aws:tag-key=a,tag-key=b", "given twice"),
        ("k8s:service-name=a,service-dns=b,api-token=hush", "only one of"),
        ("k8s:pod-label-value=a", "requires a pod-label-name"),
        ("gcp:key=hush", "expected dns:"),
        ("srv:name:1", "expected dns:"),
        ("dns:", "expected dns:"),
    ] {
        let error = text.parse::<ProviderConfig>().unwrap_err();
        assert!(error.contains(expected) && !error.contains("hush"), "{text}: {error}");
    }
}

#[test]
fn multicast_is_the_default_and_auto_detection_yields_to_an_explicit_method() {
    let auto = "<auto-detection enabled='true'/>";
    for (content, multicast, auto_detect) in [
        ("<tcp-ip enabled='false'/>", true, false),
        ("<multicast enabled='false'/>", false, false),
        ("<multicast/>", true, false),
        ("<multicast><multicast-port>7</multicast-port></multicast>", true, false),
        ("<multicast/><aws enabled='true'/>", false, false),
        ("<auto-detection enabled='false'/>", false, false),
        (&format!("{auto}<multicast enabled='false'/>"), true, true),
        (&format!("{auto}<multicast enabled='true'/>"), true, false),
        (&format!("{auto}<aws enabled='true'/>"), false, false),
    ] {
        let join = join(content);
        assert_eq!(join.multicast.enabled, multicast, "{content}");
        assert_eq!(join.auto_detect, auto_detect, "{content}");
    }
}
