//! EC2 discovery against moto, with signature and policy checks enabled.

use quorate_tests::{Lab, Node, Process, eventually};

use super::support::*;

const ENDPOINT: &str = "http://10.77.0.6:5000";
const REGION: &str = "us-east-1";

struct Moto<'a> {
    lab: &'a Lab,
    _server: Process,
}

impl<'a> Moto<'a> {
    fn start(lab: &'a Lab) -> Self {
        let mut command = tool(lab, "moto_server", &format!("-H {SERVER_IP} -p 5000"));
        command.env("MOTO_EC2_LOAD_DEFAULT_AMIS", "false");
        let moto =
            Self { lab, _server: Process::spawn_logged(&mut command, &lab.path("moto.out")) };
        eventually("moto listens", DEADLINE, || {
            let connect = || std::net::TcpStream::connect((SERVER_IP, 5000));
            lab.inside(SERVER_HOST, connect).map_err(|error| error.to_string())
        });
        moto
    }

    /// Sends an unsigned request. moto takes the service and the region from the header.
    fn post(&self, path: &str, service: &str, body: &str) -> String {
        let config = ureq::Agent::config_builder().proxy(None).http_status_as_error(false);
        let mut request = config.build().new_agent().post(format!("{ENDPOINT}{path}"));
        if !service.is_empty() {
            let scope = format!("Credential=setup/20250101/{REGION}/{service}/aws4_request");
            request = request
                .header("authorization", format!("AWS4-HMAC-SHA256 {scope}, Signature=0"))
                .content_type("application/x-www-form-urlencoded");
        }
        let mut response = self.lab.inside(SERVER_HOST, || request.send(body)).expect("a response");
        let text = response.body_mut().read_to_string().expect("a body");
        assert_eq!(response.status(), 200, "{body}: {text}");
        text
    }

    fn call(&self, service: &str, action: &str) -> String {
        self.post("/", service, &format!("Action={action}"))
    }

    fn check_signatures(&self, enabled: bool) {
        // The body is the number of requests that are still accepted unchecked.
        self.post("/moto-api/reset-auth", "", if enabled { "0" } else { "inf" });
    }

    /// Creates a user who may perform one action, and returns the access key and the secret key.
    fn create_user(&self, name: &str, action: &str) -> (String, String) {
        let statement = format!(r#"{{"Effect":"Allow","Action":"{action}","Resource":"*"}}"#);
        let policy = format!(r#"{{"Version":"2012-10-17","Statement":[{statement}]}}"#);
        let user = format!("UserName={name}");
        self.call("iam", &format!("CreateUser&{user}"));
        self.call("iam", &format!("PutUserPolicy&{user}&PolicyName=p&PolicyDocument={policy}"));
        let key = self.call("iam", &format!("CreateAccessKey&{user}"));
        (element(&key, "AccessKeyId"), element(&key, "SecretAccessKey"))
    }

    /// Starts an instance with the tag `app` and returns its id.
    fn run_instance(&self, address: &str, app: &str, group: &str) -> String {
        let action = format!(
            "RunInstances&ImageId=ami-12345678&MinCount=1&MaxCount=1&PrivateIpAddress={address}\
             &SecurityGroup.1={group}&TagSpecification.1.ResourceType=instance\
             &TagSpecification.1.Tag.1.Key=app&TagSpecification.1.Tag.1.Value={app}"
        );
        element(&self.call("ec2", &action), "instanceId")
    }
}

fn element(xml: &str, name: &str) -> String {
    let (_, rest) = xml.split_once(&format!("<{name}>")).expect(name);
    rest.split('<').next().expect("a value").to_owned()
}

/// A node never uses the real metadata address: it gets moto's, or one where nothing listens.
fn aws_probe(lab: &Lab, name: &str, options: &str, variables: &[String]) -> Node {
    let defaults = [
        discover(&format!("aws:{options}")),
        format!("AWS_ENDPOINT_URL_EC2={ENDPOINT}"),
        "AWS_EC2_METADATA_SERVICE_ENDPOINT=http://127.0.0.1:1".to_owned(),
    ];
    probe(lab, name, &[&defaults, variables].concat())
}

#[test]
fn ec2_forms_grows_and_moves_a_cluster_and_reports_failures() {
    let lab = network();
    let moto = Moto::start(&lab);
    let _malformed = start_malformed_server(&lab);
    let (access, secret) = moto.create_user("node", "ec2:DescribeInstances");
    let (other_access, other_secret) = moto.create_user("other", "s3:GetObject");
    moto.call("ec2", "CreateSecurityGroup&GroupName=db&GroupDescription=db");
    moto.run_instance("10.77.0.100", "shop+db", "default");
    moto.run_instance("10.77.0.101", "web", "db");

    // moto's metadata service hands out a key that its own signature check does not know.
    let metadata = [format!("AWS_EC2_METADATA_SERVICE_ENDPOINT={ENDPOINT}")];
    let role = aws_probe(&lab, "role", "iam-role=default-role,hz-port=1-3", &metadata);
    wait_for_addresses(&role, 2 * 3);
    assert!(!role.log().contains("test-se"), "the role's secret key or session token is logged");
    drop(role);

    let join = format!(
        "<aws enabled='true'><access-key>{access}</access-key><secret-key>{secret}</secret-key>\
         <region>{REGION}</region><host-header>{ENDPOINT}</host-header>\
         <tag-key>app</tag-key><tag-value>shop db</tag-value>\
         <security-group-name>db</security-group-name></aws>"
    );
    let file = config_file(&lab, "aws", &join);
    let mut nodes = cluster_nodes(&lab, &[format!("QUORATE_CONFIG={file}")]);
    let mut instances = Vec::new();
    lifecycle(&lab, &mut nodes, |_, addresses| {
        moto.check_signatures(false);
        for id in &instances {
            moto.call("ec2", &format!("TerminateInstances&InstanceId.1={id}"));
        }
        instances = addresses.iter().map(|ip| moto.run_instance(ip, "shop+db", "db")).collect();
        moto.check_signatures(true);
    });
    // Terminated instances and those with another tag or security group are not counted.
    wait_for_addresses(&nodes[0], 4);

    let keys = |access: &str, secret: &str| {
        [format!("AWS_ACCESS_KEY_ID={access}"), format!("AWS_SECRET_ACCESS_KEY={secret}")]
    };
    let (valid, unauthorized) = (keys(&access, &secret), keys(&other_access, &other_secret));
    let wrong_secret = format!("access-key={access},secret-key={other_secret}");
    let endpoint = |port| format!("endpoint=http://{SERVER_IP}:{port}");
    let cases = [
        (aws_probe(&lab, "signature", &wrong_secret, &[]), "check the credentials"),
        (aws_probe(&lab, "policy", "", &unauthorized), "allow ec2:DescribeInstances"),
        (aws_probe(&lab, "anonymous", "", &[]), "no usable AWS credentials"),
        (aws_probe(&lab, "zone", "", &["AWS_REGION=us-east-1a".into()]), "availability zone"),
        (aws_probe(&lab, "empty", "region=eu-west-1", &valid), "no running instance in eu-west-1"),
        (aws_probe(&lab, "page", &endpoint(8080), &valid), "malformed response"),
        (aws_probe(&lab, "outage", &endpoint(1), &valid), "cannot reach the EC2 API"),
    ];
    assert_failures(&cases, &[&access, &secret, &other_secret]);
    drop(cases);

    // One instance more than fits on a page.
    moto.check_signatures(false);
    for number in 1..=101 {
        moto.run_instance(&format!("10.78.0.{number}"), "many", "default");
    }
    moto.check_signatures(true);
    wait_for_addresses(&aws_probe(&lab, "pages", "tag-key=app,tag-value=many", &valid), 101);

    moto.check_signatures(false);
    moto.call("iam", &format!("DeleteAccessKey&UserName=node&AccessKeyId={access}"));
    moto.check_signatures(true);
    assert_cluster_survives(&lab, &nodes, "check the credentials");
    drop(moto);
    assert_cluster_survives(&lab, &nodes, "cannot reach the EC2 API");
    assert!(nodes.iter().all(|node| !node.log().contains(&secret)));
}

#[test]
fn a_zone_given_as_region_is_refused_at_start() {
    let lab = Lab::loopback();
    let mut node = lab.node(1);
    node.start_with(&["--discover", "aws:region=eu-west-1b,access-key=a,secret-key=hush"]);
    assert_eq!(node.exit_code(), 2);
    assert!(node.log().contains("availability zone, not a region; use \"eu-west-1\""));
    assert!(!node.log().contains("hush") && !node.data.exists());
}
