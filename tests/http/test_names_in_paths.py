"""An error message quotes a name from the path as the user typed it, without percent escapes."""

POWERDNS = "/api/v1/servers/localhost"


async def test_rejected_names_are_decoded(empty_node):
    for path in ("/v1/views", f"{POWERDNS}/views", "/v1/checks", "/v1/services/web", "/v1/tokens"):
        response = await empty_node.request("DELETE", f"{path}/Office%20LAN")
        assert 400 <= response.status < 500
        assert "Office LAN" in str(response.json), path
    assert "Office LAN" in (await empty_node.get("/v1/services/Office%20LAN")).json["reason"]
